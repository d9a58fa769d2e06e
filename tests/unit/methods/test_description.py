"""Saved state names the method in plain types, and a load makes the same method from that."""

import inspect
import json
import math
from dataclasses import dataclass, fields, is_dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import consensus_opt as co
from consensus_opt.methods.description.calls import RECIPES, as_call
from consensus_opt.methods.description.reading import read_method, rebuild
from consensus_opt.methods.description.writing import are_same, describe
from consensus_opt.methods.timing import Timing
from consensus_opt.simulation import Simulation
from consensus_opt.topology import FromGraph, FromMatrix

ARGUMENTS = {"topology": "ring", "until": 5, "coefficient": 0.02, "lr_reference": 0.1, "period": 4}


@dataclass(frozen=True)
class Tripling(Timing):
    longest: int = 9
    uses_lr = False

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        return step + min(2 * step + 1, self.longest)


@dataclass(frozen=True)
class Odd:
    """It derives from nothing, and its names and values mean something else in a configuration."""

    type: str = "auto"
    H: tuple[Any, ...] = ("1/2", "none", (math.inf,), co.Every(3), Tripling(2))
    note: str = ""

    def next_round(self, step: int, lr: float, total: int | None) -> int:
        return step + 1


class OwnSGD(torch.optim.SGD):
    pass


def with_needed_arguments(name: str) -> co.Method:
    parameters = inspect.signature(RECIPES[name]).parameters.values()
    needed = [p.name for p in parameters if p.default is p.empty and p.kind is not p.VAR_KEYWORD]
    return RECIPES[name](**{each: ARGUMENTS[each] for each in needed})


METHODS = [
    *map(with_needed_arguments, RECIPES),
    co.controlled_streaming(share=np.float64(0.25), exact_mean=False),
    co.controlled_streaming(topology="ring", tolerance=3),
    co.quantized_gradients(2, check_identical=False),
    co.dppf(stream=True),
    co.diloco(outer=partial(torch.optim.Adam, lr=0.1, betas=(0.5, 0.9))),
    co.gossip_sgd(FromGraph([(0, 1), (1, 2)])),
    co.gossip_sgd(FromMatrix([[0.75, 0.25], [0.25, 0.75]])),
    co.Method(timing=Tripling(5)),
    co.Method(timing=Odd()),
    co.diloco(outer=partial(OwnSGD, lr=0.5)),
]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_a_method_is_rebuilt_from_a_description_that_names_no_module(method: co.Method) -> None:
    rebuilt = rebuild(describe(method))
    assert are_same(rebuilt, method)
    assert rebuilt == method or repr(rebuilt) == repr(method)  # a partial equals only itself
    for text in describe(method), as_call(method):
        assert "consensus_opt" not in text
        assert are_same(read_method(text, "it"), method)


@pytest.mark.parametrize("name", sorted(RECIPES))
def test_a_method_is_called_by_its_recipe(name: str) -> None:
    assert with_needed_arguments(name).name == name


def in_format_16(value: Any) -> Any:
    if isinstance(value, tuple):
        return list(map(in_format_16, value))
    if isinstance(value, partial):
        key, kind, given = "optimizer", value.func, value.keywords
    elif is_dataclass(value):
        key, kind = "class", type(value)
        given = {each.name: getattr(value, each.name) for each in fields(value)}
        if kind is co.Method:
            del given["round_trip"]
            given["column_scales"] = None
            given["control"] = co.Fixed() if value.name == "streaming" else value.control
    else:
        return {"object": f"<function {value.__qualname__}>"} if callable(value) else value
    arguments = {name: in_format_16(each) for name, each in given.items()}
    return {key: f"{kind.__module__}:{kind.__qualname__}", "arguments": arguments}


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_a_description_of_format_16_is_migrated(method: co.Method) -> None:
    assert are_same(rebuild(json.dumps(in_format_16(method))), method)


def test_format_16_also_finds_the_function_that_the_script_supplies() -> None:
    method = co.diloco(outer=lambda values: torch.optim.SGD(values, lr=0.5))
    assert rebuild(json.dumps(in_format_16(method)), method) is method


def test_different_methods_have_different_descriptions() -> None:
    assert len(set(map(describe, METHODS))) == len(METHODS)


@pytest.mark.parametrize("name", ["os:system", "subprocess:Popen", "not_imported:Timing"])
def test_a_description_calls_nothing_but_frozen_dataclasses(name: str) -> None:
    kind = {"type": name, "params": {}}
    for saved in kind, {"type": "Method", "timing": kind}, {"class": name, "arguments": {}}:
        with pytest.raises(ValueError, match=r"cannot be made from the .* frozen dataclass"):
            rebuild(json.dumps(saved))


def test_the_script_supplies_a_method_that_has_a_function() -> None:
    def simulation() -> Simulation:
        torch.manual_seed(0)
        return Simulation(nn.Linear(4, 2), 2, co.quantized_gradients(32))

    def method() -> co.Method:
        return co.diloco(2, outer=lambda values: torch.optim.SGD(values, lr=0.5))

    first = simulation()
    for step in range(4):
        if step == 2:
            first.optimizer.set_method(method())
        first.step(torch.randn(2, 8, 4), torch.randint(0, 2, (2, 8)))
    second = simulation().optimizer
    with pytest.raises(ValueError, match=r"<lambda>.*call optimizer.set_method\(\) with that"):
        second.load_state_dict(first.optimizer.state_dict())
    second.set_method(method())
    second.load_state_dict(first.optimizer.state_dict())
    assert (second.clock, second.method.name) == (4, "diloco")
