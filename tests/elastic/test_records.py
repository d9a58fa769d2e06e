"""A store of another release, or with a malformed value, gives an error that says so."""

import json
from typing import Any

import psutil
import pytest
import torch

import consensus_opt as co
from benchmarks.elastic.nodes import Site
from consensus_opt.elastic import store
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.key_values import Store
from consensus_opt.elastic.roster import Record, Roster
from consensus_opt.transports.transport import SoloTransport
from tests.elastic.test_broken_calls import new_store
from tests.elastic.test_come_and_go import check_states, wait_for
from tests.elastic.training import SILENCE, until_told

ROSTER = Roster("run", 7, 4, "key", {"a": 1, "b": 1}, ["b"])
RECORD = Record(7, 3, beat=5, key="key", backup=ROSTER, position=(3, 4))
SETTINGS = store.Settings(1, SILENCE, True)
GOOD = {"roster": ROSTER, "names": ["a"], "record/a": RECORD, "description/7": {"job": "other"}}
MALFORMED = [
    ("release", "0.0.1", f"its release is '0.0.1', and must be this node's, '{co.__version__}'"),
    ("names", ["a", "b"], "the key 'record/b' is b'', and must be JSON"),
    ("record/a", b"\xff\xfe\xfd", r"the key 'record/a' is b'\xff\xfe\xfd', and must be JSON"),
    ("record/a", b"[" * 10**5, "[[[..., and must be JSON"),
    ("record/a", RECORD._replace(wish="rule"), " is 'rule', and must be "),
    ("roster", ROSTER._replace(members=["a"]), " is ['a'], and must be "),
    ("roster", ROSTER._replace(joining=["a"]), "must be the last members"),
    ("description/7", [1], "the key 'description/7' is [1], and must be "),
    ("settings", SETTINGS._replace(silence=1e300), "the field silence is 1e+300,"),
]


def put(address: store.Address, values: dict[str, Any]) -> None:
    """Write JSON or plain bytes to the test's store."""
    client = Store(address.host, address.port, SILENCE)
    for key, value in values.items():
        client.set(key, value if isinstance(value, bytes) else json.dumps(value))


def test_json_that_is_written_in_another_way_can_be_replaced() -> None:
    put(address := new_store(), GOOD | {"names": b' [ "a" ]', "record/b": RECORD})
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
    job.membership._thread.join()
    assert job.membership.has_store == has_store
    return job.error


@pytest.mark.parametrize(("key", "value", "text"), MALFORMED, ids=[text for *_, text in MALFORMED])
def test_R173_a_node_that_joins_names_what_it_cannot_read(key: str, value: Any, text: str) -> None:
    put(address := new_store(), GOOD)
    assert store.Client(address, SILENCE).read_all()[1:] == (ROSTER, {"a": RECORD})
    put(address, {key: value})
    error = error_at_join(address, timeout=10**6, has_store=False)
    assert isinstance(error, co.PeerError)
    assert text in str(error)
    assert "Install the same release" in str(error)


def listeners(pid: int) -> set[str]:
    """Return the addresses on which a process of this test listens."""
    connections = psutil.Process(pid).net_connections()
    return {each.laddr.ip for each in connections if each.status == "LISTEN"}


def test_R173_members_name_a_malformed_value_and_go_on_with_a_new_store() -> None:
    with Site() as site:
        site.start_store(2, SILENCE)
        wait_for(site, 2, *(site.start(until_told, co.local_sgd(4)) for _ in range(2)))
        for process in site.store, *site.processes:
            assert listeners(process.pid) == {"127.0.0.1"}
        put(site.address, {"names": b"oops"})
        site.wait(lambda: all("the key 'names' is b'oops'" in site.log(n) for n in range(2)))
        site.store.kill()
        site.store.join()
        site.start_store(2, SILENCE)
        wait_for(site, 3, site.start(until_told, co.local_sgd(4)))
        check_states(site)
