"""A join sends the state once, to newcomers alone, and each rank gets its counterpart's bits."""

import itertools
import json
import os
import signal
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import consensus_opt as co
from benchmarks.elastic.nodes import Node, Site
from consensus_opt.elastic import chain, handover, transfer
from consensus_opt.elastic.collectives import ElasticCollectives
from consensus_opt.elastic.transport import MemberTransport
from tests.elastic.test_come_and_go import check_states, end_silence, wait_for
from tests.elastic.training import SILENCE, Training, checksum, join_group, until_told

BUCKET, WIDTH, OWN = 6001, 2003, 5003
"""Bytes of a bucket; and primes, for the model's width and the bytes that only one rank has."""


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as site:
        yield site


class Notes:
    """An object of ``steps()`` that is empty at the start."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        return self.values

    def load_state_dict(self, values: dict[str, Any]) -> None:
        self.values = values


def awkward_values(rank: int) -> dict[str, Any]:
    """Return values of all kinds; the ranks of a node have some of them in common."""
    same = torch.randn(7, 5, generator=torch.Generator().manual_seed(0))
    dtypes = torch.bfloat16, torch.float64, torch.int8, torch.bool, torch.float8_e4m3fn
    return {
        "as many as the rank": [torch.zeros(3) for _ in range(rank)],
        "own": torch.full([OWN], rank, dtype=torch.uint8),
        "own size": torch.arange(rank + 2),
        "the sign of zero": torch.tensor(-0.0 if rank else 0.0),
        "the last bit": torch.tensor([2**62 + rank]),
        "dtypes": [same.to(dtype) for dtype in dtypes],
        "views": [same.T, same[::2], same[:1, 1], same[0].expand(3, 5), (same * 1j).conj()],
        "small": [torch.zeros(3), torch.zeros(3), torch.tensor(True), torch.empty(0, 2)],
        "sparse": same.relu().to_sparse(1),
        "array": np.arange(5, dtype=np.int16),
        "plain": (None, rank, "text", {3: float("inf")}),
    }


def summary(state: Any) -> tuple[str, int]:
    """Return a checksum of a state, with its types and shapes, and the bytes of its tensors."""
    found: list[Tensor] = []
    outline = [handover.encode(state, found), [(str(t.dtype), t.shape) for t in found]]
    data = [torch.empty(t.shape, dtype=t.dtype).copy_(t).view(-1).view(torch.uint8) for t in found]
    text = torch.tensor(list(json.dumps(outline).encode()))
    return checksum([text, *data]), sum(map(len, data))


def watch_handovers(node: Node, training: Training, notes: Notes) -> None:
    """Report the state after each handover, and all that its messages between nodes have moved."""
    hand_over, start, post = (
        ElasticCollectives._hand_over,
        MemberTransport._start,
        MemberTransport.post,
    )
    job, seen = training.optimizer._worker.collectives._job, {}

    def count_post(transport: MemberTransport, sends: Any, receives: Any) -> Any:
        if seen:
            seen["sent"] += [data.nbytes for _, data in sends]
            seen["received"] += [data.nbytes for _, data in receives]
        return post(transport, sends, receives)

    def count_collective(transport: MemberTransport, like: Tensor, *rest: Any, **kind: Any) -> Any:
        if seen and not kind and transport is job.transport.levels()[-1]:
            seen["collective"].append(like.nbytes)
        return start(transport, like, *rest, **kind)

    def watched(workers: ElasticCollectives, *arguments: Any, **options: Any) -> bool:
        seen.update(sent=[], received=[], collective=[])
        counts = hand_over(workers, *arguments, **options)
        moved = {name: seen.pop(name) for name in list(seen)}
        optimizer = training.optimizer
        parts = training.model.state_dict(), optimizer.inner.state_dict()["state"], notes.values
        bits, size = summary([dict(part) for part in parts])
        place = {"worker": job.transport.rank, "rank": job.local.rank, "size": job.transport.size}
        node.say("handover", counts=counts, bits=bits, bytes=size, **place, **moved)
        return counts

    ElasticCollectives._hand_over = watched
    MemberTransport.post, MemberTransport._start = count_post, count_collective


def train(node: Node, ranks: int, newcomers: int, least: int, prepare: Any) -> None:
    """Wait in the first step for the newcomers, and train until there are ``least`` members."""
    if ranks > 1:
        join_group(node, ranks)
    MemberTransport.bucket_bytes = BUCKET
    replica_size = ranks if ranks > 1 else None
    training = Training(co.local_sgd(2), node.number, WIDTH, replica_size=replica_size)
    optimizer, notes = training.optimizer, Notes()
    job = optimizer._worker.collectives._job
    watch_handovers(node, training, notes)
    if prepare:
        prepare()
    try:
        for step in optimizer.steps(10**6, training.scheduler, notes):
            if step == 0:
                notes.values = awkward_values(node.number % ranks) | {"of": node.number}
                node.say("step")
                while not (view := job.membership.view) or len(view.asking("join")) < newcomers:
                    time.sleep(0.02)
            training.step()
            if step % 4 == 3 and optimizer.transport.size >= least:
                break
    except (co.PeerError, TypeError) as error:
        node.say("error", text=f"{type(error).__name__}: {error}")
    else:
        node.say("end", own=training.mean(), size=optimizer.transport.size)


def start_job(site: Site, ranks: int, newcomers: int, prepare: Any = None, least: int = 3) -> float:
    """Start two nodes, and then the newcomers; return the time in between."""
    site.start_store(2, SILENCE)
    for _ in range(2 * ranks):
        site.start(train, ranks, newcomers, least, prepare)
    site.wait(lambda: len(site.events("step")) == 2 * ranks)
    now = time.monotonic()
    for _ in range(newcomers * ranks):
        site.start(train, ranks, newcomers, least, prepare)
    return now


def ends(site: Site) -> list[int]:
    """Return the number of members that each process saw in the end; all have the same model."""
    site.finish()
    assert len({event["own"] for event in site.events("end")}) == 1
    return [event["size"] for event in site.events("end")]


@pytest.mark.parametrize(("ranks", "newcomers"), [(1, 3), (3, 1)])
def test_R170_a_join_sends_the_state_once(site: Site, ranks: int, newcomers: int) -> None:
    since = start_job(site, ranks, newcomers)
    size = 2 + newcomers
    assert ends(site) == size * ranks * [size]
    events = sorted(site.events("handover", since), key=lambda e: (e["worker"], e["rank"]))
    sender, other, *new = (events[m * ranks : (m + 1) * ranks] for m in range(size))

    def total(worker: list[Any], what: str) -> int:
        return sum(sum(event[what]) for event in worker)

    # Only a rank's own values, BatchNorm's statistics at most, and its manifest come on top.
    once, buffers, manifest = sender[0]["bytes"], 2 * 4 * WIDTH, 8000
    most = once + (ranks - 1) * (OWN + buffers) + ranks * manifest
    assert most < 1.5 * once
    assert once < total(sender, "sent") < most
    assert total(other, "received") < 100
    assert all(total(worker, "collective") < 100 for worker in (sender, other, *new))
    assert len({event["bits"] for event in sender + other}) == 2 * ranks
    for worker in new:
        assert [event["bits"] for event in worker] == [event["bits"] for event in sender]
        assert once < total(worker, "received") < most
        assert total(worker, "sent") <= total(worker, "received")
        for event in worker:
            assert sum(event["received"]) < most / ranks + OWN
            assert max(event["received"]) == BUCKET // ranks
            assert sum(length < BUCKET // ranks for length in event["received"]) <= 3


def die_in_the_payload(worker: int) -> None:
    """Die as this worker of four, when it has sent some buckets and others are to come."""
    post, posts = MemberTransport.post, itertools.count()

    def die(transport: MemberTransport, sends: Any, receives: Any) -> Any:
        if sends and (transport.rank, transport.size) == (worker, 4) and next(posts) == 10:
            os.kill(os.getpid(), signal.SIGKILL)
        return post(transport, sends, receives)

    MemberTransport.post = die


@pytest.mark.parametrize("worker", [0, 2], ids=["the sender", "a newcomer that passes buckets on"])
def test_R171_a_node_dies_in_a_handover_and_the_others_join(site: Site, worker: int) -> None:
    die = partial(die_in_the_payload, worker)
    since = start_job(site, 1, 2, die)
    (victim,) = site.wait(lambda: [p for p in site.processes if p.exitcode == -signal.SIGKILL])
    end_silence(site, victim.pid)
    assert ends(site) == [3, 3, 3]
    events = site.events("handover", since)
    assert [event["counts"] for event in events] == 3 * [False] + 3 * [True]
    bits = {event["worker"]: event["bits"] for event in events[3:]}
    assert bits[2] == bits[0]
    assert (bits[1] == bits[0]) == (worker == 0)  # or it is the other old member


def send_slowly() -> None:
    buckets = chain._buckets

    def slow(*arguments: Any) -> Iterator[Tensor]:
        for bucket in buckets(*arguments):
            time.sleep(0.1)
            yield bucket

    chain._buckets = slow


def test_a_member_that_stands_by_hears_from_the_sender_until_the_end(site: Site) -> None:
    since = start_job(site, 1, 1, send_slowly)
    assert ends(site) == [3, 3, 3]
    (other,) = (event for event in site.events("handover", since) if event["worker"] == 1)
    assert len(other["received"]) > 3
    assert set(other["received"]) == {1}


def test_a_newcomer_frees_each_bucket_when_its_bytes_are_in_a_tensor() -> None:
    buckets = deque(torch.arange(start, start + 4, dtype=torch.uint8) for start in (0, 4, 8))
    storages = [weakref.ref(bucket.untyped_storage()) for bucket in buckets]
    for start, length, freed in (0, 3, 0), (3, 6, 2), (9, 3, 3):
        chain.fill(vector := torch.empty(length, dtype=torch.uint8), buckets)
        assert vector.tolist() == [*range(start, start + length)]
        assert sum(storage() is None for storage in storages) == freed


def changed(**fields: Any) -> Callable[[list[Any]], list[Any]]:
    """Return what changes fields of the first tensor in a manifest."""
    return lambda m: [m[0], [transfer.Entry(*m[1][0])._replace(**fields), *m[1][1:]], *m[2:]]


MALFORMED: dict[str, Any] = {
    "the size of the manifest is 4611686018427387904,": 2**62,
    "the size of the manifest is -1,": -1,
    "the value is b'{oops', and must be JSON": b"{oops",
    "must be well formed (": lambda manifest: manifest[:3],
    "the size of the tensors is 43980465": changed(shape=[2**20, 2**20]),
    "the shape of the tensor '0' is [-1],": changed(shape=[-1]),
    "must be that of a tensor": changed(shape=[0, 2**62, 2**62]),
    "the dtype of the tensor '0' is 'torch.qint8',": changed(dtype="torch.qint8"),
    "whose tensors are all listed": changed(key="another"),
    "the outline is ['object', []],": lambda manifest: [["object", []], *manifest[1:]],
    "the outline is 3,": lambda manifest: [3, *manifest[1:]],
}


def send_malformed() -> None:
    """Give each newcomer the next of the malformed manifests."""
    send, faults = chain.Chain.send, iter(MALFORMED.values())

    def spoiled(own: chain.Chain, length: Any, text: Any, payload: Any) -> None:
        if own._across.size > 2:
            fault = next(faults)
            if callable(fault):
                fault = json.dumps(fault(json.loads(text[0].numpy().tobytes()))).encode()
            if isinstance(fault, bytes):
                text, fault = [torch.tensor(list(fault), dtype=torch.uint8)], len(fault)
            length = [torch.tensor([fault]).view(torch.uint8)]
        send(own, length, text, payload)

    chain.Chain.send = spoiled


def with_malformed_manifests(node: Node) -> None:
    send_malformed()
    until_told(node, co.local_sgd(4))


def try_again_and_again(node: Node) -> None:
    for _ in MALFORMED:
        try:
            until_told(node, co.local_sgd(4))
        except co.PeerError as error:
            node.say("error", text=str(error))


def test_R172_a_newcomer_refuses_a_malformed_state_and_the_job_goes_on(site: Site) -> None:
    site.start_store(2, SILENCE)
    wait_for(site, 2, *(site.start(with_malformed_manifests) for _ in range(2)))
    newcomer = site.processes[site.start(try_again_and_again)]
    site.wait(lambda: not newcomer.is_alive())
    for expected, event in zip(MALFORMED, site.events("error"), strict=True):
        assert event["text"].startswith("this node refuses the state that worker 0 has sent: ")
        assert expected in event["text"]
    wait_for(site, 2, 0, 1)
    check_states(site)


def spoil_the_second_rank() -> None:
    def state_dict(notes: Notes) -> dict[str, Any]:
        return {"odd": range(3)} if notes.values and torch.distributed.get_rank() else notes.values

    Notes.state_dict = state_dict


def test_all_ranks_of_a_newcomer_raise_if_one_cannot_get_its_state(site: Site) -> None:
    start_job(site, 2, 1, spoil_the_second_rank, least=2)
    assert ends(site) == 4 * [2]
    errors = [event["text"] for event in site.events("error")]
    assert len(errors) == 2
    assert all(text.startswith("TypeError: a state_dict() holds a range") for text in errors)
