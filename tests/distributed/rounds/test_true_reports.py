"""A summary claims only bytes that were saved; a warning is true, and comes during the run."""

import copy
import logging
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, JsonLines, checkpoint, controlled_streaming, local_sgd
from consensus_opt.cli.report import files, run
from consensus_opt.cli.report.text import traffic
from tests.support.harness import run_ranks
from tests.support.problems import loss_of, mlp, train
from tests.support.shared_jobs import selected

METHODS = {"streamed": controlled_streaming(), "periodic": local_sgd(4)}


def told(script: Callable[[], object]) -> list[str]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        script()
    return [str(each.message) for each in caught]


def average_gradients(rank: int, method: str, how: str, path: Path) -> dict[str, Any]:
    """Take 96 steps, of which ``how`` says which have averaged gradients."""
    net = model = mlp()
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(net.parameters(), lr=0.01),
        METHODS[method],
        model=net,
        timeout=60,
        telemetry=JsonLines(path) if rank == 0 else None,
    )
    if how == "hook":
        (model := DDP(net)).register_comm_hook(None, fp16_compress_hook)
    by_hand = {"always": range(96), "first half": range(48), "second half": range(48, 96)}

    def loop() -> None:
        for step in range(96):
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            for parameter in net.parameters() if step in by_hand.get(how, ()) else ():
                dist.all_reduce(parameter.grad)
            optimizer.step()

    texts = told(loop)
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("consensus_opt").addHandler(handler)
    optimizer.eval()
    optimizer.log_summary()
    logging.getLogger("consensus_opt").removeHandler(handler)
    return optimizer.summary() | {
        "rounds' bytes": optimizer.bytes_sent,
        "told": texts,
        "log": lines,
    }


SHARES = {"never": 0.0, "always": 1.0, "hook": 1.0, "first half": 0.5, "second half": 0.5}


def average_in_all_ways(rank: int, folder: Path) -> dict[tuple[str, str], Any]:
    cases = [(method, how) for method in METHODS for how in SHARES]
    return {case: average_gradients(rank, *case, folder / " ".join(case)) for case in cases}


def test_gradients_that_are_still_averaged_count_as_sent(tmp_path: Path) -> None:
    for (method, how), found in run_ranks(2, average_in_all_ways, tmp_path)[0].items():
        share = SHARES[how]
        averaged = found.get("gradient_bytes", 0)
        slack = 0.25 if share == 0.5 else 0.0  # gradients are compared in every 16th step
        assert share <= averaged / found["ddp_bytes"] <= share + slack, (method, how)
        assert found["bytes_sent"] == found["rounds' bytes"] + averaged
        assert sum("nothing to average" in text for text in found["told"]) == bool(share)
        assert found["link_bytes"] >= found["bytes_sent"]
        assert f"{found['link_bytes'] / found['ddp_bytes']:.1%} of DDP's" in found["log"][-1]
        text = traffic(run.join([files.read(tmp_path / f"{method} {how}")])).text
        if share == 1:
            assert float(text.split("%")[0].rpartition(" ")[2]) >= 100, text


def read_the_same_batches(rank: int) -> dict[str, float]:
    model = mlp()
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(4), model=model)
    with pytest.warns(UserWarning, match="read the same batches"):
        train(model, optimizer, range(40), rank=0)
    return optimizer.summary() | {"rounds' bytes": optimizer.bytes_sent}


def test_gradients_that_are_equal_without_any_call_do_not_count_as_sent() -> None:
    for found in run_ranks(2, read_the_same_batches):
        assert found["bytes_sent"] == found["rounds' bytes"]


def with_statistics() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))


def as_the_guides_say(rank: int, saved: Any = None, loads_first: bool = True) -> Any:
    """Two epochs with an EMA, averaged statistics and a recovery file; return the checkpoint."""
    net = with_statistics()
    optimizer: Any = torch.optim.AdamW(net.parameters(), lr=0.01)
    ema = copy.deepcopy(net).requires_grad_(False)

    def load() -> None:
        for each, state in zip((net, ema, optimizer), saved or (), strict=False):
            each.load_state_dict(state)

    if loads_first:
        load()
    model = DDP(net)
    optimizer = ConsensusOptimizer(optimizer, controlled_streaming(), model=model, timeout=60)
    optimizer.models.append(ema)
    if not loads_first:
        load()
    for epoch in range(2):
        optimizer.train()
        for step in range(6):
            train(model.train(), optimizer, [6 * epoch + step], rank)
            if rank == 0 and step == 2:
                optimizer.state_dict()
        optimizer.eval()
        for statistic in net.eval()[1].running_mean, net[1].running_var:
            dist.all_reduce(statistic)
            statistic.div_(dist.get_world_size())
    return copy.deepcopy([each.state_dict() for each in (net, ema, optimizer)])


def save_in_epochs(rank: int, save: Callable[[int, Any, Any], object], validates: bool) -> None:
    model = DDP(mlp())
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, controlled_streaming(), model=model, timeout=60)
    for _ in range(2):
        train(model.train(), optimizer, range(6), rank)
        save(rank, model.train(not validates).module, optimizer)


def change_statistics(rank: int) -> None:
    net = with_statistics()
    optimizer = ConsensusOptimizer(torch.optim.SGD(net.parameters()), local_sgd(2), model=net)
    with optimizer.averaged():
        net[1].running_var[3] *= 1.001


def run_scripts(rank: int, names: list[str], folder: Path) -> dict[str, list[str]]:
    own: list[Any] = []
    found = {"fresh": told(lambda: own.extend(as_the_guides_say(rank)))}
    dist.broadcast_object_list(of_rank_0 := copy.deepcopy(own))
    saves: dict[str, Any] = {
        "rank 0 saves": lambda rank, model, optimizer: rank or optimizer.state_dict(),
        "rank 0 saves weights": lambda rank, model, optimizer: rank or model.state_dict(),
        "each saves its own": lambda rank, *both: [each.state_dict() for each in both],
        "checkpoint.save": lambda rank, model, optimizer: checkpoint.save(folder, model, optimizer),
    }
    scripts: dict[str, Callable[[], object]] = {
        "loaded, then wrapped": partial(as_the_guides_say, rank, of_rank_0),
        "wrapped, then loaded": partial(as_the_guides_say, rank, of_rank_0, False),
        "own states loaded, then wrapped": partial(as_the_guides_say, rank, own),
        "statistics changed": partial(change_statistics, rank),
        "all save after a validation": partial(
            save_in_epochs, rank, saves["each saves its own"], True
        ),
        **{name: partial(save_in_epochs, rank, save, False) for name, save in saves.items()},
    }
    return found | {name: told(script) for name, script in scripts.items() if name in names}


SILENT = [
    "fresh",
    "loaded, then wrapped",
    "wrapped, then loaded",
    "each saves its own",
    "checkpoint.save",
]
WARNED = [
    ("own states loaded, then wrapped", "and error feedback begins anew"),
    ("statistics changed", "1 tensors of the mean model were changed"),
    ("rank 0 saves", "has returned one worker's own model"),
    ("rank 0 saves weights", "has returned one worker's own model"),
    ("all save after a validation", "has returned one worker's own model"),
]


@pytest.fixture(scope="module")
def three(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> list[dict[str, list[str]]]:
    names = selected(request, [*SILENT, *dict(WARNED)], "script")
    return run_ranks(3, run_scripts, names, tmp_path_factory.mktemp("saves"))


@pytest.mark.parametrize("script", SILENT)
def test_a_script_that_follows_the_manual_gets_no_warning(three: list[Any], script: str) -> None:
    assert [rank[script] for rank in three] == [[]] * 3


@pytest.mark.parametrize(("script", "said"), WARNED)
def test_a_true_warning_comes_once_in_the_run(three: list[Any], script: str, said: str) -> None:
    (text,) = three[0][script]
    assert said in text
