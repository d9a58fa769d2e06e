"""The rules of membership, the format of a handover, and what is refused; all in one process."""

import json
import socket
from collections import Counter
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

import consensus_opt as co
from consensus_opt.backends.launcher import STORE
from consensus_opt.cli.main import main
from consensus_opt.elastic import handover, roster, store
from consensus_opt.elastic.roster import Progress, Record, Roster, View
from tests.elastic.test_broken_calls import new_store
from tests.elastic.training import Training

THREE = Roster("run", 7, 4, "key", {"a": 1, "b": 1, "c": 1}, progress=Progress(10))
WORKS = Record(7, 0, ticket=1, key="key", progress=Progress(10))
ASKS = WORKS._replace(ticket=2, wish="repair")
NEW = Record(7, 0, ticket=1)


def test_a_meeting_waits_for_a_living_member_until_the_timeout() -> None:
    view = View(THREE, {"a": ASKS, "b": ASKS, "c": WORKS, "new": NEW}, set())
    assert roster.following(view, has_waited=False) is None
    assert roster.following(view, has_waited=True).members == {"a": 2, "b": 2}


def test_a_commit_counts_although_its_only_witness_is_dead() -> None:
    view = View(THREE, {"a": ASKS, "b": ASKS, "c": WORKS._replace(progress=Progress(11))}, {"c"})
    assert roster.following(view, has_waited=False).progress.commits == 11


def test_a_newcomer_without_the_state_does_not_inherit_the_job() -> None:
    view = View(THREE._replace(joining=["c"]), {"a": WORKS, "b": WORKS, "c": ASKS}, {"a", "b"})
    assert roster.following(view, has_waited=True) is None


def test_a_restarted_store_goes_to_no_minority_and_to_no_newcomer() -> None:
    old = ASKS._replace(backup=THREE)
    assert roster.restored({"c": old, "new": NEW}, has_waited=True) is None
    assert roster.first({"c": old, "new": NEW}, nodes=1) is None
    later = THREE._replace(number=5, members={"a": 2, "b": 2})
    living = {"c": old, "a": ASKS._replace(backup=later)}
    assert roster.restored(living, has_waited=False) is None
    assert roster.restored(living, has_waited=True) == later


def test_a_job_starts_from_the_latest_checkpoint_of_the_majority() -> None:
    living = {"odd": NEW._replace(fingerprint=8), "a": NEW, "b": NEW._replace(clock=40)}
    assert roster.first(living, nodes=4) is None
    assert [*roster.first(living, nodes=3).members] == ["b", "a"]


@pytest.mark.parametrize(("loaded", "members"), [(8, ["a", "b", "c", "new"]), (9, ["new"])])
def test_a_newcomer_with_a_later_step_takes_the_job_over(loaded: int, members: list[str]) -> None:
    records = dict.fromkeys("abc", ASKS._replace(wish="admit", position=(8, 20)))
    view = View(THREE, records | {"new": NEW._replace(clock=loaded)}, set())
    assert [*roster.following(view, has_waited=False).members] == members


def test_a_state_comes_back_from_json_and_tensors() -> None:
    state = {0: (torch.ones(2), np.arange(3)), "x": [Counter({30: 2}), {1}, b"a", float("inf")]}
    tensors: list[torch.Tensor] = []
    text = json.dumps(handover.encode(state, tensors))
    assert repr(handover.decode(json.loads(text), lambda *_: tensors.pop(0))) == repr(state)
    with pytest.raises(TypeError, match="holds a range"):
        handover.encode({"a": range(3)}, [])


def test_the_store_listens_on_loopback_alone(capsys: pytest.CaptureFixture[str]) -> None:
    address = new_store()
    assert address.host == "127.0.0.1"
    socket.create_server(("127.0.0.2", address.port)).close()  # taken, if it listened everywhere
    assert main(["store", str(address)]) == 2
    assert "cannot listen on" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["tcp://host:1", "host:port", "29511", "fd00::1"])
def test_a_bad_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        store.Address.parse(text)


REFUSED = {
    "only some numbers": lambda: Training(co.gossip_sgd(nx.path_graph(4))),
    "only some numbers of": lambda: Training(co.gossip_sgd("torus:2")),
    "ranks are fixed": lambda: Training(co.local_sgd(4), transport=co.StackedTransport(2)),
    "outside of steps": lambda: Training(co.local_sgd(4)).step(),
    "with join": lambda: Training(co.local_sgd(4)).optimizer.join().__enter__(),
    "change of the method": lambda: Training(co.local_sgd(4)).optimizer.set_method(co.diloco(4)),
}


@pytest.mark.parametrize(("message", "call"), REFUSED.items(), ids=list(REFUSED))
def test_what_cannot_be_elastic_is_refused_before_the_store_is_asked(
    message: str, call: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(STORE, "127.0.0.1:0")
    with pytest.raises(ValueError, match=message):
        call()
