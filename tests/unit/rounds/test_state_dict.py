"""Saved memory is used wherever it has a meaning, and never left out without a warning."""

import copy
import io
import pickle
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.staging import BlockingAsyncStager
from torch.utils._pytree import tree_map_only

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    consensus_control,
    controlled_streaming,
    diloco,
    dppf,
    easgd,
    gossip_sgd,
    local_sgd,
    lsgd,
    slowmo,
)
from consensus_opt.topology import Ring
from tests.support import noise
from tests.support.problems import random_rows, same

pytestmark = pytest.mark.filterwarnings("error:training goes on without")


class Run:
    """Stacked workers with two layers of one shape, and a learning rate that falls."""

    def __init__(self, method: Method, n: int = 4, order: str = "ab", transposed: bool = False):
        start = {k: random_rows(1, 12, ord(k)).repeat(n, 1).view(n, 3, 4) for k in "ab"}
        start = {k: v.mT.contiguous().mT if transposed else v for k, v in start.items()}
        self.model, self.records = nn.ParameterDict(start), list[Any]()
        inner = torch.optim.SGD([self.model[name] for name in order], momentum=0.9)
        options: Any = {"transport": StackedTransport(n), "telemetry": self.records.append}
        self.optimizer = ConsensusOptimizer(inner, method, model=self.model, **options)

    def train(self, steps: int) -> Run:
        for _ in range(steps):
            self.optimizer.param_groups[0]["lr"] = np.float64(0.1 * 0.9**self.optimizer.clock)
            for name, p in self.model.items():
                p.grad = random_rows(len(p), 12, ord(name) * self.optimizer.clock).view(p.shape)
            self.optimizer.step()
        return self

    def saved(self) -> dict[str, Any]:
        torch.save(self.optimizer.state_dict(), file := io.BytesIO())
        return torch.load(io.BytesIO(file.getvalue()), weights_only=True)

    def goes_on_like(self, other: Run, state: dict[str, Any] | None = None) -> bool:
        self.model.load_state_dict(other.model.state_dict())
        self.optimizer.load_state_dict(state or other.saved())
        return same(*(dict(run.train(6).model) for run in (self, other)))


@pytest.mark.parametrize(
    "method", [diloco(2), easgd(2), slowmo(3, delay=3), slowmo(2, overlap=True)]
)
@pytest.mark.parametrize("change", [{}, {"order": "ba"}, {"transposed": True}])
def test_memory_finds_its_parameter_in_any_order_and_layout(method: Method, change: Any) -> None:
    assert Run(method, **change).goes_on_like(Run(method).train(7))


def test_momentum_that_a_bare_optimizer_loaded_in_another_order_finds_its_parameter() -> None:
    run = Run(local_sgd(2)).train(3)
    inner = torch.optim.SGD([run.model["b"], run.model["a"]])
    inner.load_state_dict(run.saved())
    ConsensusOptimizer(inner, local_sgd(2), model=run.model, transport=StackedTransport(4))
    assert same(inner.state[run.model["a"]], run.optimizer.state[run.model["a"]])


def test_an_outer_optimizer_survives_options_that_torch_adds_or_drops() -> None:
    method = diloco(2, outer=partial(torch.optim.Adam, lr=0.1))
    first = Run(method).train(5)
    state = first.saved()
    outer = state["consensus"]["history"]["outer"]
    outer["kind"] = outer["kind"].replace("'amsgrad': False", "'ancient': <function f at 0x1>")
    del outer["group"]["amsgrad"]
    assert Run(method).goes_on_like(first, state)


def test_an_outer_optimizer_survives_another_implementation_of_its_step() -> None:
    before, now = (diloco(2, partial(torch.optim.Adam, foreach=each)) for each in (None, False))
    assert Run(now).goes_on_like(Run(before).train(5))


def test_the_state_of_a_parameter_that_the_optimizer_lacks_is_named() -> None:
    state = {"consensus": Run(easgd(2)).train(2).saved()["consensus"]}
    with pytest.warns(UserWarning, match="without the state of 1 parameter"):
        Run(easgd(2), order="a").optimizer.load_state_dict(state)


@dataclass(frozen=True)
class Circle(Ring):
    colour: str = "red"


def test_references_of_compression_survive_another_name_of_their_graph() -> None:
    first = Run(gossip_sgd("ring", compress="int8")).train(5)
    assert Run(gossip_sgd(Circle(), compress="int8")).goes_on_like(first)


CONTROL = consensus_control("ring", during=(0.0, 1.0))


@pytest.mark.parametrize(
    ("before", "now", "n", "text"),
    [
        (slowmo(2), slowmo(2, momentum=0.9), 4, "momentum was 0.5 and is 0.9"),
        (easgd(2), local_sgd(2), 4, "the saved centre"),
        (local_sgd(2), easgd(2), 4, "the centre of this method"),
        (local_sgd(2, compress="int8"), local_sgd(2), 4, "error-feedback state"),
        (
            gossip_sgd("ring", compress="int8"),
            gossip_sgd("complete", compress="int8"),
            4,
            "topology",
        ),
        (CONTROL, CONTROL, 3, "the state of the control: the state is of 4 workers, not 3"),
        (local_sgd(2, delay=1), local_sgd(2, delay=1), 3, "the round in flight"),
    ],
)
def test_memory_that_is_left_out_is_named(before: Method, now: Method, n: int, text: str) -> None:
    state = {"consensus": Run(before).train(4).saved()["consensus"]}
    with pytest.warns(UserWarning, match=text):
        Run(now, n).optimizer.load_state_dict(state)


def test_dppf_keeps_its_strengths_on_another_number_of_workers() -> None:
    first, fewer, again = Run(dppf(2)).train(20), Run(dppf(2), 3), Run(dppf(2), 3)
    fewer.optimizer.load_state_dict({"consensus": first.saved()["consensus"]})
    again.optimizer.load_state_dict(fewer.saved())  # saved once more before any round
    expected, *found = (run.train(2).records[-1] for run in (first, fewer, again))
    assert expected.pull < 0.3
    assert expected.push > 0
    assert [(each.pull, each.push) for each in found] == [(expected.pull, expected.push)] * 2


@pytest.mark.parametrize("method", [diloco(2), easgd(2), local_sgd(2, delay=2, compress="int8")])
def test_weights_that_were_loaded_alone_stay(method: Method) -> None:
    run, loaded = Run(method).train(6), Run(method).model.state_dict()
    run.model.load_state_dict(loaded)
    if not method.keeps:  # an outer optimizer and a centre are reset without that call
        run.optimizer.reset_memory()
    run.optimizer.zero_grad()
    for _ in range(6):
        run.optimizer.step()
    torch.testing.assert_close(run.model.state_dict(), loaded)


def test_an_unpickled_optimizer_takes_a_loss_before_its_first_step() -> None:
    optimizer = ConsensusOptimizer(torch.optim.SGD([nn.Parameter(torch.ones(1))]), lsgd())
    twin = pickle.loads(pickle.dumps(optimizer))
    twin.report_loss(2.5)
    assert twin.state_dict()["consensus"]["history"]["loss"] == [2.5, 1.0]


def by_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return type(value)({key: by_keys(value[key]) for key in value})
    return copy.deepcopy(value)


def staged(state: Any) -> Any:
    """As ``async_save`` copies it, if it is given a ``FileSystemWriter``."""
    return BlockingAsyncStager().stage(state)


@pytest.mark.parametrize("method", [controlled_streaming(), diloco(2)], ids=["streamed", "DiLoCo"])
@pytest.mark.parametrize("snapshot", [by_keys, staged, partial(tree_map_only, Tensor, torch.clone)])
def test_a_snapshot_of_the_state_dict_resumes_bitwise(method: Any, snapshot: Any) -> None:
    run = noise.Run(method).train(5)
    weights = copy.deepcopy(run.x.state_dict())
    saved = snapshot(run.optimizer.state_dict())
    end = run.train(5).values()
    run.x.load_state_dict(weights)
    run.optimizer.load_state_dict(saved)
    assert torch.equal(run.train(5).values(), end)
