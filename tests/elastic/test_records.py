"""A malformed value in the store is named and passed over, and never looks like a lost store."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

import consensus_opt as co
from benchmarks.elastic.nodes import Site
from consensus_opt.elastic import store
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.key_values import Server, Store
from consensus_opt.elastic.roster import Record, Roster
from consensus_opt.transports.transport import SoloTransport
from tests.elastic.test_broken_calls import new_store
from tests.elastic.test_come_and_go import check_states, wait_for
from tests.elastic.training import SILENCE, until_told

ROSTER = Roster("run", 7, 4, "key", {"a": 1, "b": 1}, ["b"])
RECORD = Record(7, 3, beat=5, key="key", backup=ROSTER, position=(3, 4))
SETTINGS = store.Settings(1, SILENCE, True)
GOOD = {"settings": SETTINGS, "roster": ROSTER, "names": ["a"], "record/a": RECORD}
MISSING = object()
SERVERS: dict[store.Address, Server] = {}
MALFORMED = [
    ("record/a", MISSING, "is missing"),
    ("record/a", b"", "is missing or empty"),
    ("record/a", b"\xff\xfe\xfd", r"b'\xff\xfe\xfd', and must be JSON"),
    ("record/a", b"[" * 10**5, "[[[..., and must be JSON"),
    ("record/a", None, "the value is None, and must be a list"),
    ("record/a", RECORD[:5], "must be a list of the 12 fields fingerprint, clock,"),
    ("record/a", RECORD._replace(ticket="2"), "the field ticket is '2', and must be an integer"),
    ("record/a", RECORD._replace(ticket=True), "the field ticket is True,"),
    ("record/a", RECORD._replace(clock=-1), "the field clock is -1,"),
    ("record/a", RECORD._replace(clock=2**63), f"the field clock is {2**63},"),
    ("record/a", RECORD._replace(beat=1.5), "the field beat is 1.5,"),
    ("record/a", RECORD._replace(wish="rule"), "the field wish is 'rule', and must be one of"),
    ("record/a", RECORD._replace(position=[1]), "the field position is [1],"),
    ("record/a", RECORD._replace(has_left=1), "the field has_left is 1, and must be true or"),
    ("record/a", RECORD._replace(backup=ROSTER._replace(members={})), "at least one node"),
    ("roster", MISSING, "is missing"),
    ("roster", {}, "the value is {}, and must be a list"),
    ("roster", ROSTER._replace(members=["a"]), "the field members is ['a'],"),
    ("roster", ROSTER._replace(joining=["c"]), "the field joining is ['c'],"),
    ("roster", ROSTER._replace(joining=["a"]), "must be the last members"),
    ("roster", ROSTER._replace(joining=["a", "b"]), "and not all of them"),
    ("roster", ROSTER._replace(key="k" * 10**4), "a name in the field key is 'kkk"),
    ("names", MISSING, "is missing"),
    ("names", "a", "the value is 'a', and must be a list"),
    ("names", [1], "an entry of the value is 1, and must be a string"),
    ("names", ["\ud800"], r"a name in the value is '\ud800',"),
    ("names", ["a"] * 10**5, "at most 10000 names"),
    ("settings", MISSING, "is missing"),
    ("settings", SETTINGS._replace(nodes=0), "the field nodes is 0,"),
    ("settings", SETTINGS._replace(silence=0), "the field silence is 0,"),
    ("settings", SETTINGS._replace(silence=float("nan")), "the field silence is nan,"),
    ("settings", SETTINGS._replace(silence=1e300), "the field silence is 1e+300,"),
]


def put(address: store.Address, values: dict[str, Any]) -> None:
    """Write JSON or plain bytes to the test's store, or delete keys."""
    client = Store(address.host, address.port, SILENCE)
    for key, value in values.items():
        if value is MISSING:
            SERVERS[address]._values.pop(key, None)
        else:
            client.set(key, value if isinstance(value, bytes) else json.dumps(value))


@pytest.fixture
def address() -> Iterator[store.Address]:
    """Of an empty store."""
    with Server(store.LOOPBACK, 0, {}) as server:
        SERVERS[found := store.Address(*server.server_address)] = server
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield found
        server.shutdown()


@pytest.mark.parametrize(
    ("key", "value", "text"), MALFORMED, ids=[f"{key}: {text}" for key, _, text in MALFORMED]
)
def test_R173_a_malformed_value_is_named_and_passed_over(
    address: store.Address, key: str, value: Any, text: str
) -> None:
    put(address, GOOD)
    client = store.Client(address, SILENCE)
    assert client.read_all() == (SETTINGS, ROSTER, {"a": RECORD})
    assert not client.faults
    put(address, {key: value})
    settings, roster, records = client.read_all()
    assert settings == (None if key == "settings" else SETTINGS)
    assert roster == (None if key == "roster" else ROSTER)
    assert records["a"] == RECORD
    assert client.faults[key].startswith(f"the key {key!r} is ")
    assert text in client.faults[key]
    assert len(client.faults[key]) < 400


def test_json_that_is_written_in_another_way_can_be_replaced(address: store.Address) -> None:
    put(address, GOOD | {"names": b' [ "a" ]'})
    client = store.Client(address, SILENCE)
    client.read_all()
    client.update_names("b", ())
    assert [*client.read_all()[2]] == ["a", "b"]


def error_at_join(
    address: store.Address, timeout: float = SILENCE, has_store: bool = True
) -> Exception | None:
    job = Job(address, SoloTransport(), timeout, lambda error: error)
    job.open({"job": "test"}, 0, torch.device("cpu"))
    assert job.rendezvous("join") is None
    assert job.membership.has_store == has_store
    return job.error


@pytest.mark.parametrize("key", ["settings", "roster"])
def test_R173_a_node_raises_where_no_member_can_repair_a_key(key: str) -> None:
    put(address := new_store(1), {key: b"oops"})
    error = error_at_join(address)
    assert isinstance(error, co.PeerError)
    assert f"the key {key!r} is malformed: the value is b'oops', and must be JSON" in str(error)


def test_a_store_without_settings_is_not_called_silent(address: store.Address) -> None:
    assert "the key 'settings' is missing" in str(error_at_join(address))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (MISSING, "the key 'description/7' is missing"),
        ([1], "the key 'description/7' is malformed: the value is [1],"),
        ({"job": "test"}, "it has a wrong description"),
    ],
)
def test_a_node_of_another_job_is_rejected_without_a_description(
    address: store.Address, value: Any, text: str
) -> None:
    put(address, GOOD | {"description/7": value})
    error = error_at_join(address)
    assert isinstance(error, co.RankMismatchError)
    assert text in str(error)


def listeners(pid: int) -> set[str]:
    """Return the addresses on which a process of this test listens, as the kernel writes them."""
    own = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            own.add(link.readlink().name)
    tables = Path(f"/proc/{pid}/net").glob("tcp*")
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own}


def test_R173_a_running_job_outlives_malformed_values_and_listens_on_loopback() -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        wait_for(site, 2, *(site.start(until_told, co.local_sgd(4)) for _ in range(2)))
        names = [*store.Client(site.address, SILENCE).read_all()[2]]
        for key, values in {
            "record/ghost": {"names": [*names, "ghost"]},
            "record/other": {"record/other": [1], "names": [*names, "other"]},
            "names": {"names": b"oops"},
            "roster": {"roster": {"members": 2}},
        }.items():
            put(site.address, values)
            site.wait(lambda key=key: f"the key {key!r} is " in site.log(0) + site.log(1))
            wait_for(site, 2, 0, 1)
        wait_for(site, 3, site.start(until_told, co.local_sgd(4)))
        put(site.address, {"settings": [], f"record/{names[0]}": b"oops"})
        site.wait(lambda: "the key 'settings' is malformed" in site.log(0))
        wait_for(site, 3, 0, 1, 2)
        for process in site.store, *site.processes:
            assert listeners(process.pid) == {"0100007F"}  # 127.0.0.1
        check_states(site)
        assert site.log(0).count("nodes now") == 2
        assert "waiting for the store" not in site.log(0).partition("nodes now")[2]
