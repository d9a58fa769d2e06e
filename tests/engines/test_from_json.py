"""Whatever a method or the wrapper takes in Python can be written in JSON."""

import dataclasses
import inspect
import json
import math
import pkgutil
import re
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch

import consensus_opt as co
from consensus_opt import methods, topology
from consensus_opt.engines.deepspeed import block
from consensus_opt.integrations.from_json import method_from_json
from consensus_opt.methods.description.calls import RECIPES
from consensus_opt.methods.description.validation import COMPONENTS
from consensus_opt.methods.recipes import Options
from consensus_opt.methods.schedules import Constant, CosineUp, Linear, LrPower
from consensus_opt.topology import FromGraph, FromMatrix, Torus
from consensus_opt.worker.log.sinks import open_sinks

MATRIX = [[0.75, 0.25], [0.25, 0.75]]
PAIRS = {
    '"consensus_control", "topology": "ring", "target": "inf", "during": [0, 1]': (
        co.consensus_control("ring", math.inf, (0, 1))
    ),
    '"consensus_control", "topology": "ring", "target": {"type": "GradientNorm", "rho": "0.125"}': (
        co.consensus_control("ring", co.GradientNorm(0.125))
    ),
    '"dppf", "lam": {"type": "Constant", "value": 0.5}': co.dppf(lam=Constant(0.5)),
    '"dppf", "stream": true, "radius": {"type": "cosine_up", "value": 2, "start": 1}': (
        co.dppf(stream=True, radius=CosineUp(2, 1))
    ),
    '"dppf", "average": {"type": "MovingCentre", "rate": 0.2}': co.dppf(
        average=co.MovingCentre(0.2)
    ),
    '"dppf", "replace": {"timing": {"type": "QuadraticSync", "coefficient": 0.002}}': (
        dataclasses.replace(co.dppf(), timing=co.QuadraticSync(0.002))
    ),
    '"gossip_sgd", "topology": {"type": "Torus", "rows": 4}': co.gossip_sgd(Torus(4)),
    '"gossip_sgd", "topology": {"type": "FromGraph", "edges": [[0, 2], [2, "1"]]}': (
        co.gossip_sgd(FromGraph([(0, 2), (1, 2)]))
    ),
    '"local_sgd", "period": 2, "state": "control_variates"': (
        co.local_sgd(2, state="control_variates")
    ),
    '"local_sgd", "period": 2, "replace": {"average": {"type": "Gossip", "topology": "ring"}}': (
        co.gossip_sgd("ring", 2)
    ),
}
METHODS = [
    *PAIRS.values(),
    *(co.auto(max_gap=0.1, link=30), co.controlled_streaming(max_bytes="link", min_share=0.25)),
    *(co.controlled_streaming(max_bytes=10**6, topology="star"), co.streaming(), co.post_local(9)),
    *(co.dsgd_ac(FromMatrix(MATRIX), 0.1), co.lsgd(pull=Linear(0.5)), co.mgrawa(pull=LrPower(0.1))),
    *map(co.gossip_sgd, ("complete", "exponential", "one_peer_exponential", "base3")),
]


@pytest.mark.parametrize("text", PAIRS)
def test_json_gives_the_method_that_python_gives(text: str) -> None:
    assert method_from_json(json.loads(f'{{"method": {text}}}')) == PAIRS[text]


def as_json(value: Any) -> Any:
    """The documented rule, applied to a value of Python."""
    if not dataclasses.is_dataclass(value):
        return "inf" if value == math.inf else value
    fields = {each.name: as_json(getattr(value, each.name)) for each in dataclasses.fields(value)}
    return {"type": type(value).__name__, **fields}


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_every_field_of_a_method_can_be_written(method: co.Method) -> None:
    fields = json.loads(json.dumps(as_json(method)))
    del fields["type"]
    assert method_from_json({"method": "local_sgd", "period": 7, "replace": fields}) == method


def test_an_outer_optimizer_is_written_as_deepspeed_writes_optimizers() -> None:
    outer = {"type": "AdamW", "params": {"lr": "1e-2", "betas": [0.8, 0.9], "foreach": None}}
    found = method_from_json({"method": "diloco", "outer": outer})
    expected = partial(torch.optim.AdamW, lr=0.01, betas=(0.8, 0.9), foreach=None)
    assert repr(found) == repr(co.diloco(outer=expected))


def test_no_argument_or_component_is_left_out() -> None:
    """If this fails, add the class's module to ``COMPONENTS``, or the option to ``OPTIONS``."""
    defined = {
        each
        for package in (methods, topology)
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
        for each in vars(import_module(module.name)).values()
        if isinstance(each, type) and dataclasses.is_dataclass(each)
    }
    assert {each.__name__ for each in defined} - COMPONENTS.keys() == {
        *("Weighted", "Topology", "Undirected", "_FixedSize"),  # base classes
        *("Distance", "Outcome", "MixingMatrix"),  # results
        *("Rule", "FixedShare", "StepTarget", "DefaultRule"),  # Steering selects one of them
    }

    of_the_engine = {"optimizer", "model", "transport", "shards", "engine"}
    wrapper = inspect.signature(co.ConsensusOptimizer).parameters.keys()
    assert wrapper - of_the_engine == {"method", *block.OPTIONS}


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"lam": {"value": 0.5}}, "type is not known; it can be one of Constant, "),
        ({"lam": {"type": "Constnt"}}, 'did you mean "Constant"?'),
        ({"lam": {"type": "Ring"}}, 'an instance of Schedule; write "lam": 0.5'),
        ({"lam": {"type": "Linear"}}, "Linear needs value"),
        ({"lam": {"type": "Linear", "valeu": 1}}, 'did you mean "value"?'),
        ({"lam": {"type": "Linear", "value": "0,5"}}, "value: Input should be a valid number"),
        ({"stream": {"type": "Constant", "value": 0}}, "a valid boolean"),
        ({"topology": [[0, 1], [1, 2], [2, 0]]}, "or use FromGraph(graph)"),
        ({"topology": {"type": "FromGraph", "edges": [[0, 1], [2, 3]]}}, "must be connected"),
        ({"replace": {"timing": 4}}, "Input should be an instance of Timing"),
        ({"replace": {"period": 4}}, "period: Method has no such argument"),
    ],
)
def test_a_wrong_object_is_told_what_is_known(settings: dict[str, Any], said: str) -> None:
    with pytest.raises(ValueError, match=re.escape(said)):
        method_from_json({"method": "dppf", **settings})


def test_each_rank_writes_a_path_with_its_rank_and_rank_0_any_other(tmp_path: Path) -> None:
    board = {"type": "TensorBoard", "Log-Dir": f"{tmp_path}/{{rank}}", "#": ""}
    written = {"method": "dppf", "telemetry": ["all.jsonl", "rounds-{rank}.jsonl", board, print]}
    telemetry = block.consensus({"consensus": written})[1]["telemetry"]
    assert list(tmp_path.iterdir()) == []
    assert open_sinks(telemetry[:2], 0) == [*map(co.JsonLines, ("all.jsonl", "rounds-0.jsonl"))]
    own, board, function = open_sinks(telemetry, 3)
    assert (own, type(board), function) == (co.JsonLines("rounds-3.jsonl"), co.TensorBoard, print)
    assert [folder.name for folder in tmp_path.iterdir()] == ["3"]


EMPTY = inspect.Parameter.empty
NEEDED = {"period": 4, "until": 9, "coefficient": 0.1, "topology": "ring", "lr_reference": 0.1}


@pytest.mark.parametrize("name", RECIPES)
def test_null_and_none_mean_the_default_or_are_refused_at_once(name: str) -> None:
    parameters = inspect.signature(RECIPES[name]).parameters
    needed = {k: v for k, v in NEEDED.items() if k in parameters and parameters[k].default is EMPTY}
    keys = {*parameters, *(Options.__annotations__ if "options" in parameters else ())}
    default = RECIPES[name](**needed)
    for key in keys - {"options", "compress", "translate"}:  # None turns the last two off
        from_json = lambda **given: method_from_json({"method": name} | given)  # noqa: E731
        for make in from_json, RECIPES[name]:
            try:
                assert repr(make(**needed | {key: None})) == repr(default), key
            except (TypeError, ValueError) as error:
                said = str(error)
                assert "; write " in said, key


def test_null_turns_a_switch_off_as_in_every_release() -> None:
    given = {"method": "controlled_streaming", "translate": None, "tolerance": None}
    method, options = block.consensus({"consensus": given | {"broadcast": None}})
    assert method == co.controlled_streaming(translate=False)
    assert not options["broadcast"]


def test_in_python_none_turns_a_switch_off_as_in_every_release() -> None:
    assert co.streaming(translate=None) == co.streaming(translate=False)
    weights = torch.arange(2.0).view(2, 1).requires_grad_()
    inner, two = torch.optim.SGD([weights]), co.StackedTransport(2)
    co.ConsensusOptimizer(inner, co.local_sgd(2), transport=two, broadcast=None)
    assert weights.tolist() == [[0.0], [1.0]]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ({"replica_size": "Node"}, {"replica_size": "node"}),
        ({"Replica-Size": " NODE "}, {"replica_size": "node"}),
        ({"totalSteps": 9, "timeout": "Auto"}, {"total_steps": 9}),
        ({"State": "Average", "compress": "FP16"}, {"state": "average", "compress": "fp16"}),
        ({"stream": True, "compress": "1-Bit"}, {"stream": True}),
        ({"topology": "One-Peer Exponential"}, {"topology": "one_peer_exponential"}),
        ({"topology": "Base-2"}, {"topology": "base2"}),
        ({"topology": "Torus: 4"}, {"topology": "torus:4"}),
        ({"average": "FlatMean"}, {"average": "flat_mean"}),
        ({"_comment": "a", "//": ["b"], "#": 1, "Comment 2": None, "note": "", "_period": 9}, {}),
        (
            {"lam": {"_comment": "", "Type": "Constant", "params": {"//": "", "Value": 0.5}}},
            {"lam": {"type": "Constant", "value": 0.5}},
        ),
        ({"replace": {"_comment": "", "delay": 1}}, {"delay": 1}),
    ],
)
def test_names_are_read_as_people_type_them_and_comments_are_skipped(
    typed: Any, meant: Any
) -> None:
    found, expected = (
        block.consensus({"consensus": {"method": "dppf"} | keys}) for keys in (typed, meant)
    )
    assert found == expected


def test_a_method_and_the_switch_of_the_block_may_have_capitals() -> None:
    assert method_from_json({"Method": "ControlledStreaming"}) == co.controlled_streaming()
    assert block.is_disabled({"consensus": {"Enabled": "False"}})
    with pytest.raises(ValueError, match="period is given twice"):
        method_from_json({"method": "dppf", "period": 2, "Period": 4})
