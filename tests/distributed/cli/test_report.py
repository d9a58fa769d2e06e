"""``report`` on the records of real ranks: two nodes that share a file, and a resume."""

import copy
import json
from pathlib import Path

import pytest
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

from consensus_opt import ConsensusOptimizer, JsonLines, RoundRecord, gossip_sgd, local_sgd
from consensus_opt.cli.units import scaled
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, train
from tests.unit.cli.report.records import said


def stop_and_resume(rank: int, path: Path) -> dict[str, float]:
    saved = None
    for first, last in (0, 12), (8, 16):
        model = DistributedDataParallel(mlp())
        inner, options = SGD(model.parameters(), lr=0.1), {"telemetry": JsonLines(path)}
        optimizer = ConsensusOptimizer(inner, local_sgd(2), model=model, replica_size=2, **options)
        if saved is not None:
            optimizer.load_state_dict(saved)
        train(model, optimizer, range(first, 8), rank)
        saved = copy.deepcopy(optimizer.state_dict())
        train(model, optimizer, range(8, last), rank)
    return optimizer.summary()


def test_the_records_of_two_nodes_are_one_run(tmp_path: Path) -> None:
    summaries = run_ranks(4, stop_and_resume, path := tmp_path / "rounds.jsonl")
    text, ddp = said(path), 16 * 4 * len(flat(mlp())) // 2  # a rank sends half of a node's bytes
    assert "local_sgd, 2 workers of 2 ranks: 8 rounds" in text
    assert "come from 4 ranks" in text
    assert "go on at step 10, and repeat 2 rounds" in text
    assert f"of the {scaled(ddp, 'B')} that DDP" in text
    records = [*map(json.loads, path.read_text().splitlines())]
    for rank, summary in enumerate(summaries):
        own = [record for record in records if record["rank"] == rank][-4:]
        idle, seconds = (sum(each[name] for each in own) for name in ("idle_seconds", "seconds"))
        assert idle / seconds == pytest.approx(summary["wait_share"])


def gossip(rank: int) -> list[RoundRecord]:
    model, records = mlp(), list[RoundRecord]()
    method = gossip_sgd("one_peer_exponential")
    optimizer = ConsensusOptimizer(SGD(model.parameters(), 0.1), method, telemetry=records.append)
    train(model, optimizer, range(6), rank)
    return records


def test_under_gossip_a_rank_compares_its_own_step_with_its_neighbours() -> None:
    for records in run_ranks(4, gossip):
        assert len(records) == 6
        assert all(record.fastest_step < record.slowest_step for record in records[2:])
