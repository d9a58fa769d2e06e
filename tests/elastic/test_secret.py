"""Only a process that proves the job's secret reaches the store, a group, or the model."""

import json
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client, Listener, answer_challenge, deliver_challenge
from pathlib import Path

import pytest
import torch

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt.cli.main import main
from consensus_opt.elastic import key_values, secret, store
from consensus_opt.elastic.key_values import Store
from consensus_opt.elastic.secret import SECRET, SecretError
from consensus_opt.elastic.transport import MemberTransport
from consensus_opt.elastic.waiter import Interrupted
from tests.elastic.test_broken_calls import new_store
from tests.elastic.test_come_and_go import check_states, try_to_train, wait_for
from tests.elastic.test_records import error_at_join
from tests.elastic.training import SILENCE, until_told

OTHER = "the secret of another user"


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The place of the secret in an empty home directory."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv(SECRET)
    return tmp_path / ".config" / "consensus-opt" / "secret"


@pytest.fixture
def without_umask() -> Iterator[None]:
    usual = os.umask(0)
    yield
    os.umask(usual)


def connect(address: store.Address) -> Store:
    return Store(address.host, address.port, SILENCE)


@pytest.mark.usefixtures("without_umask")
def test_the_first_store_writes_a_private_file_that_later_ones_keep(file: Path) -> None:
    first = new_store()
    value = file.read_text()
    assert (len(value), file.stat().st_mode & 0o777) == (64, 0o600)
    assert file.parent.stat().st_mode & 0o777 == 0o700
    for address in new_store(), first:
        assert connect(address).get("roster") == b"null"
    assert file.read_text() == value


def test_the_variable_takes_the_place_of_the_file(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = new_store()
    monkeypatch.setenv(SECRET, f"{file.read_text()}\n")
    file.unlink()
    assert connect(address).check(["roster"])
    new_store()
    assert not file.exists()


@pytest.mark.parametrize(
    ("content", "mode", "said"),
    [
        (None, 0, f"{SECRET} is not set, and .*secret cannot be read .*scp -p"),
        (OTHER, 0o600, f"its secret is not the one in .*/secret. Copy .* or set {SECRET}"),
        (OTHER, 0o644, "has mode 644, and must be private; write chmod 600"),
        ("hunter2", 0o600, "has 7 characters, and needs at least 16"),
    ],
)
def test_a_node_without_the_secret_is_told_what_to_do(
    file: Path, content: str | None, mode: int, said: str
) -> None:
    address, value = new_store(), file.read_text()
    file.unlink()
    if content:
        file.write_text(content)
        file.chmod(mode)
    error = error_at_join(address, timeout=10**6, has_store=False)
    with pytest.raises(co.PeerError, match=f"store at {address} does not admit this node.*{said}"):
        raise error
    assert value not in str(error)
    assert (content or value) not in str(error)


def test_a_store_without_a_place_for_the_secret_says_what_to_set(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file.parents[1].touch()
    assert main(["store", ":0"]) == 2
    assert f"all nodes one in {SECRET}" in capsys.readouterr().err


@pytest.mark.parametrize("request_", [["get", ["roster"], 0], ["set", "roster", "changed"]])
def test_a_client_that_skips_the_proof_neither_reads_nor_writes(request_: list[object]) -> None:
    address = new_store()
    with Client(address[:2]) as plain:
        assert plain.recv_bytes().startswith(b"#CHALLENGE#")
        plain.send_bytes(json.dumps(request_).encode())
        assert plain.recv_bytes() == b"#FAILURE#"
        with pytest.raises(EOFError):
            plain.recv_bytes()
    assert connect(address).get("roster") == b"null"


def test_a_silent_client_holds_up_nobody_and_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    address = new_store()
    admitted = connect(address)
    monkeypatch.setattr(key_values, "_PROVING_SECONDS", 1)
    with socket.create_connection(address[:2], SILENCE) as silent:
        assert admitted.check(["roster"])
        assert b"#CHALLENGE#" in silent.makefile("rb").read()  # up to the connection's end
    assert admitted.check(["roster"])


def test_a_node_refuses_a_server_that_can_only_answer_as_a_node_does() -> None:
    def serve() -> None:
        with listener.accept() as connection, suppress(AuthenticationError):
            deliver_challenge(connection, secret.key("node"))
            answer_challenge(connection, secret.key("node"))

    with Listener((store.LOOPBACK, 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        with pytest.raises(SecretError, match="its secret is not the one in"):
            Store(*listener.address, SILENCE)


def test_a_wait_for_a_key_ends_with_its_bytes_or_at_the_timeout() -> None:
    address, value = new_store(), bytes(range(256))
    with ThreadPoolExecutor() as pool:
        awaited = pool.submit(connect(address).get, "later")
        connect(address).set("later", value)
        assert awaited.result() == value
    with pytest.raises(TimeoutError, match="no member has written 'never'"):
        Store(address.host, address.port, 1).wait(["later", "never"])


@pytest.mark.parametrize("knows_secret", [True, False])
def test_a_group_forms_only_with_a_peer_that_proves_the_secret(knows_secret: bool) -> None:
    """The other peer is given the store, as if it had found the member's port in another way."""
    address, cpu = new_store(), torch.device("cpu")
    member, peer = (MemberTransport(rank, 2, SILENCE) for rank in range(2))

    def send_no_proof(prefix: str) -> None:
        proofs = torch.zeros(64, dtype=torch.uint8)
        peer._groups["cpu"].alltoall_base(proofs.clone(), proofs, [], []).wait()

    if not knows_secret:
        peer._authenticate = send_no_proof
    with ThreadPoolExecutor() as pool:
        connected = [pool.submit(each.connect, address, "key", cpu) for each in (member, peer)]
    if knows_secret:
        assert [each.exception() for each in connected] == [None, None]
    else:
        with pytest.raises(Interrupted, match="a process without the job's secret"):
            member.gather(torch.ones(1))
    for each in member, peer:
        each.close()


def with_another_secret(node: Node) -> None:
    os.environ[SECRET] = OTHER
    try_to_train(node, 4, 10**6, {})


def serve_with_another_secret(_: Node, address: store.Address) -> None:
    os.environ[SECRET] = OTHER
    store.serve(address, store.Settings(1, SILENCE, True), print)


def test_a_job_outlives_a_stranger_and_a_strangers_store_and_shows_no_secret() -> None:
    with Site() as site:
        (site.folder / "saves").mkdir()
        site.start_store(2, SILENCE)
        wait_for(site, 2, *(site.start(until_told, co.local_sgd(4)) for _ in range(2)))
        site.start(with_another_secret)
        assert "does not admit this node" in site.wait(lambda: site.events("error"))[0]["text"]
        assert len(store.Client(site.address, SILENCE).read_all()[2]) == 2
        assert site.log(0).count("nodes now") == 1

        site.store.kill()
        site.store.join()
        strangers = site.processes[site.start(serve_with_another_secret, site.address)]
        site.wait(lambda: all("does not admit this node" in site.log(m) for m in range(2)))
        strangers.kill()
        strangers.join()
        site.start_store(2, SILENCE)
        wait_for(site, 3, site.start(until_told, co.local_sgd(4)))
        check_states(site)

        written = [path.read_bytes() for path in site.folder.rglob("*") if path.is_file()]
        assert any((site.folder / "saves").iterdir())
        assert not any(os.environb[SECRET.encode()] in each for each in written)
