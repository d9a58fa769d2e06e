"""Calls that break off in the middle, come from the wrong place, or whose telemetry fails."""

import json
import math
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import SGD

from benchmarks.common import launchers
from consensus_opt import (
    ConsensusOptimizer,
    JsonLines,
    Method,
    PeerError,
    checkpoint,
    dppf,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks, side_by_side
from tests.support.problems import flat, mlp, random_rows, same, stacked, train
from tests.support.shared_jobs import selected

TIMEOUT = 3.0
METHODS: dict[str, Method] = {
    "local_sgd": local_sgd(1),
    "ring": gossip_sgd("ring"),
    "dppf": dppf(alpha=0.1, lam=0.1, period=1),
}


class Interrupted(TorchTransport):
    """Ctrl-C at the start of the first message after ``armed``, in the middle of a call."""

    armed = False

    def start_mean(self, flat: torch.Tensor, out: torch.Tensor) -> Any:
        self._interrupt()
        return super().start_mean(flat, out)

    def start_exchange(self, *arguments: Any) -> Any:
        self._interrupt()
        return super().start_exchange(*arguments)

    def _interrupt(self) -> None:
        if self.armed and self.rank == 1:
            raise KeyboardInterrupt


def texts_after_ctrl_c(rank: int, name: str, call: str) -> tuple[bool, str, str]:
    """Whether the parameters are as before, what this call said, and what the next one says."""
    model = mlp()
    transport = Interrupted(timeout=TIMEOUT)
    inner = SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, METHODS[name], transport=transport)
    train(model, optimizer, range(2), rank)
    transport.armed, before = True, flat(model).clone()
    said = [what_it_says(optimizer, call) for _ in range(2)]
    return same(flat(model), before), said[0], said[1]


def what_it_says(optimizer: ConsensusOptimizer, call: str) -> str:
    try:
        if call == "averaged":
            with optimizer.averaged():
                pass
        else:
            getattr(optimizer, call)()
    except (KeyboardInterrupt, PeerError) as error:
        return f"{type(error).__name__} {error}"
    return "nothing happened"


CTRL_C = [
    *(("local_sgd", "step"), ("ring", "step"), ("dppf", "step")),
    *(("ring", "averaged"), ("ring", "synchronize"), ("ring", "consensus_distance")),
]


@pytest.fixture(scope="module")
def after_ctrl_c(request: pytest.FixtureRequest) -> dict[Any, Any]:
    cases = selected(request, CTRL_C, "name", "call")
    return side_by_side(lambda case: run_ranks(3, texts_after_ctrl_c, *case), cases)


@pytest.mark.parametrize(("name", "call"), CTRL_C)
def test_after_ctrl_c_in_the_middle_of_a_call_no_rank_hangs_and_the_next_call_is_refused(
    after_ctrl_c: dict[Any, Any], name: str, call: str
) -> None:
    outcomes = after_ctrl_c[name, call].result()
    for rank, (unchanged, first, second) in enumerate(outcomes):
        if rank == 1:
            assert first == "KeyboardInterrupt "
            assert "PeerError an earlier call of rank 1 broke off in the middle (Keyboard" in second
        else:
            assert "rank 1 does not answer" in first or "ranks [1" in first, first
            assert f"earlier call of rank {rank} broke off in the middle (PeerError" in second
        assert "give all of them a new transport" in second
        if call == "averaged":
            assert unchanged


def go_on_with_a_new_transport(rank: int) -> tuple[Any, Any]:
    model = mlp()
    transport = Interrupted(timeout=TIMEOUT)
    optimizer = ConsensusOptimizer(
        SGD(model.parameters(), lr=0.1), local_sgd(2), transport=transport
    )
    train(model, optimizer, range(2), rank)
    saved = flat(model).clone(), optimizer.state_dict()
    transport.armed = True
    with pytest.raises((KeyboardInterrupt, PeerError)):
        train(model, optimizer, range(2, 4), rank)
    torch.nn.utils.vector_to_parameters(saved[0], model.parameters())
    optimizer.load_state_dict(saved[1])
    optimizer.connect(TorchTransport(timeout=60))
    train(model, optimizer, range(2, 6), rank)
    twin = mlp()
    undisturbed = ConsensusOptimizer(SGD(twin.parameters(), lr=0.1), local_sgd(2), timeout=60)
    train(twin, undisturbed, range(6), rank)
    return flat(model), flat(twin)


def test_all_ranks_go_on_from_a_checkpoint_with_a_new_transport() -> None:
    for resumed, undisturbed in run_ranks(2, go_on_with_a_new_transport):
        assert same(resumed, undisturbed)


def call_from_two_threads(rank: int) -> tuple[str, int]:
    optimizer = ConsensusOptimizer(SGD(mlp().parameters(), lr=0.1), local_sgd(1), timeout=60)
    text = ""
    thread = threading.Thread(target=optimizer.step)
    if rank == 1:
        dist.barrier()
    thread.start()
    if rank == 0:  # whose thread is in the round, and waits for rank 1
        time.sleep(0.3)
        try:
            optimizer.synchronize()
        except RuntimeError as error:
            text = str(error)
        dist.barrier()
    thread.join()
    optimizer.step()
    return text, optimizer.rounds


def test_a_second_thread_is_refused_and_the_first_goes_on() -> None:
    (text, rounds), other = run_ranks(2, call_from_two_threads)
    assert "while rank 0 is in step()" in text
    assert "from another thread" in text
    assert (rounds, other) == (2, ("", 2))


def step_after_shutdown(rank: int, folder: str) -> tuple[str, float]:
    optimizer = ConsensusOptimizer(SGD(mlp().parameters(), lr=0.1), local_sgd(1), timeout=60)
    optimizer.step()
    dist.barrier()
    dist.destroy_process_group()
    started = time.monotonic()
    with pytest.raises(RuntimeError) as raised:
        optimizer.step()
    seconds = time.monotonic() - started
    store = f"file://{folder}/store"  # for the harness, which ends with a barrier
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    return str(raised.value), seconds


class Signalled(Interrupted):
    """A signal in the middle of a round, on every rank."""

    def _interrupt(self) -> None:
        if self.armed:
            signal.raise_signal(signal.SIGUSR1)


def heard_in_a_round(rank: int, folder: str, armed: bool) -> tuple[list[str], Any, list[float]]:
    """What a handler's calls said, where training has led, and what a sink has measured."""
    model, transport = mlp(), Signalled(timeout=TIMEOUT)
    said: list[str] = []
    distances: list[float] = []
    optimizer = ConsensusOptimizer(
        SGD(model.parameters(), lr=0.1),
        METHODS["dppf"],  # which leaves the workers apart, so that there is something to measure
        transport=transport,
        telemetry=lambda _: distances.append(optimizer.consensus_distance()),
    )

    def save(*_: Any) -> None:
        for call in (
            lambda: checkpoint.save(folder, model, optimizer),
            lambda: checkpoint.save_mean(f"{folder}/mean.pt", model, optimizer),
            lambda: optimizer.mean_of(1.0),
        ):
            with pytest.raises(RuntimeError) as caught:
                call()
            said.append(str(caught.value))

    signal.signal(signal.SIGUSR1, save)
    transport.armed = armed
    train(model, optimizer, range(1), rank)
    transport.armed = False
    if optimizer.mean_of(rank * armed):
        checkpoint.save(folder, model, optimizer)
    train(model, optimizer, range(1, 3), rank)
    return said, flat(model), distances


def test_a_signals_handler_in_the_middle_of_a_round_is_told_to_set_a_flag(tmp_path: Path) -> None:
    folder = str(tmp_path)
    quiet = run_ranks(2, heard_in_a_round, folder, False)
    assert checkpoint.latest(tmp_path) is None
    disturbed = run_ranks(2, heard_in_a_round, folder, True)
    assert checkpoint.latest(tmp_path) == 1
    for before, (said, model, distances) in zip(quiet, disturbed, strict=True):
        assert (before[0], before[2]) == ([], distances)
        assert same(before[1], model)
        assert said
        assert all("or a signal handler; make one call at a time" in text for text in said)
        assert all("write 'if optimizer.mean_of(flag):' on all" in text for text in said)
        assert len(said) == 2 * 3  # in the exchange, and where the sink measures


def test_a_step_after_shutdown_says_so_at_once_and_waits_for_nobody(tmp_path: Path) -> None:
    for text, seconds in run_ranks(2, step_after_shutdown, str(tmp_path)):
        assert "torch.distributed was shut down: destroy_process_group() was called" in text
        assert seconds < 30


BLOCK = """
import torch, torch.distributed as dist
from torch import nn
from consensus_opt import ConsensusOptimizer, dppf

class Program:
    pass

dist.init_process_group("gloo")
model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
optimizer = ConsensusOptimizer(torch.optim.Adam(model.parameters()), dppf(period=2), model=model)
for _ in range(3):
    optimizer.zero_grad()
    model(torch.randn(4, 6)).square().mean().backward()
    optimizer.step()
program = Program()
program.itself, program.model, program.optimizer = program, model, optimizer
program.block = optimizer.averaged()
program.block.__enter__()
dist.destroy_process_group()
print("rank has come to its end")
"""

TRAVELLING = """
import torch, torch.distributed as dist
from consensus_opt import ConsensusOptimizer, local_sgd

dist.init_process_group("gloo")
model = torch.nn.Linear(2000, 2000)
optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters()), local_sgd(2, overlap=True))
for _ in range(5):
    model(torch.randn(4, 2000)).sum().backward()
    optimizer.step()
print("rank has come to its end", flush=True)
dist.destroy_process_group()
"""

THREADS = """
import atexit, os, pathlib, sys, threading, time
import torch, torch.distributed as dist

def threads():
    # The threads of the lifelines hold no tensor, and guard the handlers of the exit.
    names = "consensus-opt lifelines", "consensus-opt roster"
    lifelines = [each for each in threading.enumerate() if each.name in names]
    return len(os.listdir("/proc/self/task")) - len(lifelines)

def report():
    more = threads() > before
    print(f"ends with {more} after {time.monotonic() - start < 10}", flush=True)
    ended.touch()
    if more:
        os._exit(0)  # what a thread that is left does now is the engine's affair

ended = pathlib.Path(__file__ + ".ended")
atexit.register(report)  # before the import: the last to run
from consensus_opt.integrations.torch_distributed import TorchTransport

dist.init_process_group("gloo")
before = threads()
transport = TorchTransport(timeout=60)
values, start = torch.ones(3), time.monotonic()
transport.gather(values)
if "pending" in sys.argv:
    if dist.get_rank() == 1:
        while not ended.exists():
            time.sleep(0.1)
        os._exit(0)
    pending = transport.start_mean(values, values)
"""


def run_two(folder: Path, text: str, *arguments: str) -> str:
    """Return what a program on two ranks has said, which ends well."""
    script = folder / "script.py"
    script.write_text(text)
    line = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    run = launchers.execute([*line, str(script), *arguments], 120)
    assert run.status == 0, run.output
    return run.output


@pytest.mark.parametrize("text", [BLOCK, TRAVELLING], ids=["averaged()", "round"])
def test_a_program_may_end_inside_averaged_or_during_a_round(text: str, tmp_path: Path) -> None:
    """Nothing is put back into tensors that Python has begun to take apart."""
    assert run_two(tmp_path, text).count("rank has come to its end") == 2


def test_the_engines_threads_end_before_python_does(tmp_path: Path) -> None:
    """One that lets go of a tensor while Python ends would abort the process."""
    assert run_two(tmp_path, THREADS).count("ends with False after True") == 2


def test_a_program_that_ends_with_a_message_on_its_way_waits_for_nobody(tmp_path: Path) -> None:
    assert run_two(tmp_path, THREADS, "pending").count("ends with True after True") == 1


@pytest.mark.parametrize("timeout", [0, -1, math.inf, math.nan, True, "60"])
def test_a_timeout_that_no_engine_can_keep_is_refused(timeout: Any) -> None:
    inner = SGD(nn.Linear(2, 2).parameters())
    with pytest.raises((TypeError, ValueError), match=r"timeout is .*; it must be .*timeout=600.0"):
        ConsensusOptimizer(inner, local_sgd(1), timeout=timeout)


def fail(_: Any) -> None:
    raise LookupError("a bad sink")


def test_telemetry_that_fails_warns_and_training_goes_on(tmp_path: Path) -> None:
    rows = random_rows(3, 5)
    quiet, optimizer = stacked(rows, gossip_sgd("ring"))
    for _ in range(4):
        optimizer.step()
    folder = tmp_path / "log"
    sinks = [fail, JsonLines("/dev/full"), JsonLines(folder / "rounds.jsonl")]
    loud, optimizer = stacked(rows, gossip_sgd("ring"), telemetry=sinks)
    with pytest.warns(RuntimeWarning, match="raised LookupError: a bad sink; training goes on"):
        optimizer.step()
    (folder / "rounds.jsonl").rename(folder / "kept")
    (folder / "kept").rename(tmp_path / "kept")
    folder.rmdir()
    folder.write_text("a file where the folder was")
    with pytest.warns(RuntimeWarning, match="JsonLines.* raised OSError.*No space left on device"):
        optimizer.step()
    with pytest.warns(RuntimeWarning, match="raised .*Exists"):
        optimizer.step()
    folder.unlink()
    with pytest.warns(RuntimeWarning, match="a bad sink"):
        optimizer.step()
    assert same(loud, quiet)
    lines = [*(tmp_path / "kept").open(), *(folder / "rounds.jsonl").open()]
    assert [json.loads(line)["step"] for line in lines] == [1, 4]
