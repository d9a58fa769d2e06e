"""What initialize() for DeepSpeed takes, and what it refuses before any engine is made."""

import base64
import inspect
import json
import re
from datetime import timedelta
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from consensus_opt import ConsensusOptimizer, StackedTransport, dppf, gossip_sgd, local_sgd
from consensus_opt.engines.deepspeed import block as deepspeed_block
from consensus_opt.engines.deepspeed import config as configuration
from consensus_opt.integrations.deepspeed import initialize
from consensus_opt.methods import recipes
from consensus_opt.methods.averaging import AllReduce, FlatMean, Leader, MovingCentre
from consensus_opt.topology.custom import FromMatrix
from tests.support.harness import error_of
from tests.support.problems import mlp
from tests.support.thoroughness import LONG


@pytest.mark.deepspeed
def test_the_signature_is_deepspeeds() -> None:
    import deepspeed

    ours, theirs = (inspect.signature(f).parameters for f in (initialize, deepspeed.initialize))
    assert list(ours) == list(theirs)
    assert [p.default for p in ours.values()] == [p.default for p in theirs.values()]


@pytest.mark.deepspeed
def test_one_changed_import_is_enough() -> None:
    import deepspeed

    from consensus_opt.integrations import deepspeed as ours

    for name in ("init_distributed", "add_config_arguments", "zero", "comm", "__version__"):
        assert getattr(ours, name) is getattr(deepspeed, name)
    assert ours.initialize is not deepspeed.initialize
    with pytest.raises(AttributeError, match="no attribute 'initialise'"):
        _ = ours.initialise


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ({"overlap": "false", "broadcast": "False"}, {"broadcast": False}),
        ({"overlap": "yes", "broadcast": 0}, {"overlap": True, "broadcast": False}),
        ({"period": "8", "total_steps": 1e4}, {"period": 8, "total_steps": 10_000}),
        ({"target": "5e-2", "during": ["0", "0.8"]}, {"target": 0.05, "during": (0.0, 0.8)}),
        ({"compress": "none", "telemetry": "false"}, {"telemetry": None}),
        ({"period": "auto", "replica_size": "auto", "total_steps": "auto"}, {"total_steps": 70}),
        ({"method": "Consensus-Control", "enabled": True}, {}),
    ],
)
def test_values_mean_what_people_mean_by_them(typed: Any, meant: Any) -> None:
    block = {"method": "consensus_control", "topology": "ring"} | typed
    config = {"consensus": block, "scheduler": {"params": {"total_num_steps": 70}}}
    options = {key: meant.pop(key) for key in deepspeed_block.OPTIONS if key in meant}
    expected = recipes.consensus_control("ring", **meant), options
    assert repr(deepspeed_block.consensus(config)) == repr(expected)


@pytest.mark.deepspeed
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    config, file = {"consensus": {"method": "dppf"}}, tmp_path / "config.json"
    file.write_text(json.dumps(config), encoding)
    for given in (file, base64.urlsafe_b64encode(file.read_bytes()).decode()):
        assert deepspeed_block.read_config({"config": given}) == config


@pytest.mark.deepspeed
@pytest.mark.parametrize("indent", [None, 2])
def test_a_file_may_have_infinity_and_nan_is_named(tmp_path: Path, indent: int | None) -> None:
    file = tmp_path / "config.json"
    path = 'a": NaN, b'

    def read(**keys: Any) -> Any:
        block = {"method": "consensus_control", **keys, "topology": "ring", "telemetry": path}
        file.write_text("# Hjson\n" + json.dumps({"consensus": block}, indent=indent))
        return deepspeed_block.consensus(deepspeed_block.read_config({"config": file}))

    method, options = read(target=torch.inf)
    assert method == recipes.consensus_control("ring", target=torch.inf)
    assert options == {"telemetry": path}
    for key, value in {
        "target": torch.nan,
        "timeout": -torch.inf,
        "during": [0, torch.nan],
    }.items():
        with pytest.raises(ValueError, match=f'"{key}": .*(NaN|-Infinity).*; write .*{key}='):
            read(**{key: value})


@pytest.mark.parametrize("key", ["replica_size", "total_steps", "timeout", "telemetry", "compress"])
def test_the_empty_string_of_a_variable_that_is_not_set_is_refused(key: str) -> None:
    with pytest.raises(ValueError, match=f'block has "{key}": "": '):
        deepspeed_block.consensus({"consensus": {"method": "dppf", key: ""}})


def test_the_block_may_be_a_name_a_call_or_false() -> None:
    assert deepspeed_block.consensus({"consensus": "auto"}) == (recipes.auto(), {})
    nested = {"type": "dppf", "params": {"period": 2, "timeout": timedelta(minutes=1)}}
    for block in "dppf(2, timeout=60)", nested:
        assert deepspeed_block.consensus({"consensus": block}) == (dppf(2), {"timeout": 60})
        assert not deepspeed_block.is_disabled({"consensus": block})
    assert deepspeed_block.is_disabled({"consensus": False})


@pytest.mark.deepspeed
def test_deepspeed_reads_the_block_also_when_it_is_imported_after_the_package() -> None:
    error = error_of(
        "import importlib.util, sys, consensus_opt\n"
        "assert importlib.util.find_spec('deepspeed') and 'deepspeed' not in sys.modules\n"
        "from deepspeed import initialize\n"
        "initialize(config={'optimizer': {'type': 'SGD'}, 'consensus': {'method': 'local_sgd'}})"
    )
    assert "local_sgd needs period" in error


@pytest.mark.parametrize(
    ("block", "said"),
    [
        (None, "deepspeed.initialize()"),
        ({}, "local_sgd"),
        ({"method": "adam"}, "gossip_sgd"),
        ({"method": "local_sgd"}, 'needs period, which has no default; write "period": 4'),
        ({"method": "local_sgd", "period": 4, "alpha": 1}, "no such argument; it takes period"),
        (
            {"method": "gossip_sgd", "topology": "ring", "state": "quasi_global"},
            'has "state": "quasi_global": ',
        ),
        ({"method": "local_sgd", "period": 4, "state": "control_variates"}, '"local" or "average"'),
        ({"method": "local_sgd", "period": 0}, "period"),
        ({"method": ["dppf"]}, "gossip_sgd"),
        ({"method": "local_sgd", "period": "auto"}, "period, which has no default"),
        ({"method": "dppf", "period": "1.000"}, '"period": "1.000": the point may separate'),
        ({"method": "dppf", "period": True}, "a valid integer"),
        ({"method": "dppf", "pull": "0,5"}, 'write "pull": 0.5'),
        ({"method": "dppf", "timeout": "10m"}, "in seconds"),
        ({"method": "dppf", "overlap": "maybe"}, "a valid boolean"),
        ({"method": "dppf", "telemetry": "true"}, "the path of a file"),
        ({"method": "dppf", "lambda": 0.5}, 'did you mean "lam"?'),
        ({"method": "dppf", "tau": 4}, 'did you mean "period"?'),
        ({"method": "dppf", "Raduis": 4}, 'did you mean "radius"?'),
        ({"method": "streaming", "compression": "int8"}, 'did you mean "compress"?'),
        ({"method": "locl_sgd"}, 'did you mean "local_sgd"?'),
        ({"method": "dppf", "total_step": 2}, 'did you mean "total_steps"?'),
        ({"method": "dppf", "enabled": "maybe"}, '"enabled": "maybe": '),
        (True, "it has to name a method"),
        ({"method": "dppf", "radius": None}, '"radius": null: radius is None; it must be a number'),
        ({"method": "dppf", "period": 0, "radius": -1}, '"radius": -1: the radius must be'),
        ({"method": "dppf", "period": 2, "delay": 3}, 'has "period": 2 and "delay": 3: '),
        ({"method": local_sgd(4), "period": 2}, '"period": 2: method has no such argument'),
    ],
)
def test_a_wrong_block_is_told_what_is_known(block: Any, said: str) -> None:
    with pytest.raises(ValueError, match=re.escape(said)):
        deepspeed_block.consensus({"consensus": block})


def test_averages_have_names_and_a_topology_may_be_a_matrix() -> None:
    names = ("mean", "Leader", "flat_mean", "moving centre")
    for name, kind in zip(names, (AllReduce, Leader, FlatMean, MovingCentre), strict=True):
        block = {"method": "dppf", "average": name}
        assert deepspeed_block.consensus({"consensus": block})[0] == dppf(average=kind())
    matrix = [[0.75, 0.25], [0.25, 0.75]]
    config = {"consensus": {"method": "gossip_sgd", "topology": matrix}}
    assert deepspeed_block.consensus(config, 2)[0] == gossip_sgd(FromMatrix(matrix))


NEEDED = {"period": 4, "until": 9, "coefficient": 0.1, "topology": "ring", "lr_reference": 0.1}
ANY_VALUES = [
    *(None, True, -1, 0, 2.5, 99, float("nan"), "", "nonsense", {"type": "Adam"}, [], ["a", "b"]),
    *(
        [0.9, 0.1],
        [None, 1],
        [[0, 1], [1, 2]],
        [[0, 1], [1, 0]],
        [[0.5, 0.5], [0.5, 0.5]],
        [[1], 2],
    ),
    *("torus:3", "base1", "base2", "int8", "average", "quasi_global", "leader"),
    *({"type": "Constant", "value": -1}, {"type": "Torus", "rows": 3}, {"type": "SGD", "lr": -1}),
]
CONFLICTING = {"overlap": True, "accelerated": True, "topology": "exponential", "compress": "int8"}


@pytest.mark.filterwarnings("ignore:dppf.. ignores")
@pytest.mark.parametrize("name", deepspeed_block.RECIPES)
def test_any_wrong_value_is_named_and_advice_in_json_works(name: str) -> None:
    parameters = inspect.signature(deepspeed_block.RECIPES[name]).parameters
    keys = [*parameters, *deepspeed_block.OPTIONS, "replace"]
    if "options" in keys:
        keys = [key for key in (*keys, *recipes.Options.__annotations__) if key != "options"]
    plain = {"method": name} | {key: NEEDED[key] for key in keys if key in NEEDED}
    others = [{key: value} for key, value in CONFLICTING.items() if key in keys]
    if name == "controlled_streaming":  # it takes no int8, and low rank only without a graph
        others[others.index({"compress": "int8"})] = {"compress": "low_rank", "topology": None}
    if name == "consensus_control":
        plain["accelerated"] = False  # its default conflicts with int8
    refused = set()
    beside_others = [*product(others, keys, ANY_VALUES)][:: 1 if LONG else 7]
    for other, key, value in [*product([{}], keys, ANY_VALUES), *beside_others]:
        block = plain | other | {key: value}
        try:
            deepspeed_block.consensus({"consensus": block}, workers=4)
        except ValueError as error:
            refused.add(key)
            said = str(error)
            is_default = value is None and key in parameters and parameters[key].default is None
            at_fault = other if is_default else {key: value}
            named = [f'"{name}": {json.dumps(each)}' for name, each in at_fault.items()]
            assert any(each in said for each in (*named, f"needs {key},"))
            if not other and (advice := re.search(r'; write ("\w+": .*)$', said)):
                cured = block | json.loads(f"{{{advice[1]}}}")
                deepspeed_block.consensus({"consensus": cured}, workers=4)
    assert refused == set(keys)


@pytest.mark.parametrize(
    ("config", "path"),
    [
        ({"optimizer": {"consensus": {"method": "dppf"}}}, "optimizer.consensus"),
        ({"scheduler": {"params": {"Consensus": "dppf"}}}, "scheduler.params.Consensus"),
        ({"plugins": [{"concensus": {}}]}, "plugins.0.concensus"),
        ({"averaging": {"method": "local-sgd"}}, "averaging.method"),
        ({"method": "dppf", "pruning": {"method": "l1"}, "consensus": None}, "method"),
    ],
)
def test_a_misplaced_block_is_found_at_any_depth(config: dict[str, Any], path: str) -> None:
    assert deepspeed_block.similar_keys(config) == [path]
    with pytest.raises(ValueError, match=f"'{path}' looks like it"):
        deepspeed_block.consensus(config)


def test_a_key_beside_the_block_is_warned_of() -> None:
    with pytest.warns(match='"period" has no effect beside'):
        deepspeed_block.consensus({"consensus": {"method": "dppf"}, "period": 8})


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"zero_optimization": {"offload_optimizer": {"device": "nvme"}}}, '{"device": "cpu"}'),
        ({"zero_optimization": {"offload_optimizer": {"device": "cpu", "ratio": 0.5}}}, "whole"),
        ({"zero_optimization": {"offload_param": {"device": "cpu"}}}, "only the whole optimizer"),
        ({"zero_optimization": {"reflow": {}}}, "only the whole optimizer"),
        ({"zero_optimization": {"zero_hpz_partition_size": 2}}, "several ranks"),
        ({"tensor_parallel": {"autotp_size": 2}}, "several ranks"),
        ({"sequence_parallel_size": 2, "data_parallel_size": 2}, "several ranks"),
        ({"optimizer": {"type": "OneBitAdam"}}, "AdamW"),
        ({"zero_optimization": {"zero_quantized_gradients": "true"}}, "leave it out"),
        ({"train_batch_size": 6}, "a multiple of 4"),
    ],
)
def test_what_cannot_work_is_refused_with_the_reason(more: dict[str, Any], said: str) -> None:
    with pytest.raises(ValueError, match=re.escape(said)) as caught:
        configuration.engine_config(more, 4, None)
    assert next(iter(more)) in str(caught.value)


@pytest.mark.parametrize(
    "offloads",
    [
        {"offload_param": {"device": "cpu"}, "offload_optimizer": {"device": "cpu"}},
        {"offload_param": {"device": "nvme"}},
        {"offload_optimizer": {"device": "nvme"}},
        {"offload_optimizer": {"device": "cpu", "ratio": 0.5}},
        {"offload_optimizer": {"device": "cpu", "super_offload": True}},
        {"cpu_offload": True, "cpu_offload_param": True},
        {"zenflow": {}},
    ],
    ids=str,
)
def test_quantized_gradients_refuse_offloading_once_with_advice_that_works(
    offloads: dict[str, Any],
) -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ValueError, match="leave out all offloading") as caught:
        configuration.check_quantized(
            {"zero_optimization": {"stage": 3, **offloads}}, model, recipes.quantized_gradients()
        )
    assert all(repr(key) in str(caught.value) for key in offloads)
    without = {
        "zero_optimization": {key: {"device": "none"} for key in offloads if "flow" not in key}
    }
    configuration.check_quantized(without, model, recipes.quantized_gradients())
    configuration.engine_config(without, 2, None)
    (advised,) = re.findall(r'"controlled_streaming" with (.*) alone', str(caught.value))
    configuration.engine_config({"zero_optimization": json.loads(f"{{{advised}}}")}, 2, None)


def test_the_engine_sees_a_configuration_without_the_block() -> None:
    given = {
        "consensus": {"method": "dppf"},
        "train_batch_size": 32,
        "zero_optimization": {"stage": 1, "offload_param": {"device": "none"}},
        "tensor_parallel": {"autotp_size": 1},
        "optimizer": {"type": "SGD"},
    }
    kept = dict(given)
    engine_sees = configuration.engine_config(given, 4, None)
    assert given == kept
    assert "consensus" not in engine_sees
    assert engine_sees["train_batch_size"] == 8
    timers = {"timers": {"throughput": {"synchronized": True}}}
    assert configuration.engine_config(timers, 4, None) == timers
    assert engine_sees["zero_allow_untested_optimizer"]
    assert "zero_allow_untested_optimizer" not in configuration.engine_config(given, 4, object())


@pytest.mark.parametrize(
    ("model", "mpu", "said"),
    [
        (None, None, "model=model"),
        (mlp(), object(), "mpu"),
    ],
)
def test_models_on_several_ranks_are_refused(model: Any, mpu: Any, said: str) -> None:
    with pytest.raises(ValueError, match=re.escape(said)):
        configuration.check_model(model, mpu, None)


@pytest.mark.deepspeed
def test_tp_model_init_is_refused_if_it_splits_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    import deepspeed
    from deepspeed.runtime.tensor_parallel import init_utils

    def model(**arguments: Any) -> Any:
        monkeypatch.setattr(init_utils, "_TP_MODEL_INIT_ARGS", None)
        recorded = deepspeed.tp_model_init(mlp(), dtype=torch.float32, **arguments)
        deepspeed.set_autotp_mode(training=False)
        return recorded

    configuration.check_model(model(tp_size=1), None, None)
    config = {"optimizer": {"type": "SGD"}, "consensus": {"method": "dppf"}}
    for arguments in {"tp_size": 2}, {"tp_size": 1, "tp_group": object()}:
        with pytest.raises(ValueError, match=r"tp_model_init.*several ranks.*leave it out"):
            initialize(model=model(**arguments), config=config)


def test_a_wrapped_optimizer_is_refused() -> None:
    wrapped = ConsensusOptimizer(
        torch.optim.SGD([nn.Parameter(torch.zeros(1, 2))]),
        local_sgd(1),
        transport=StackedTransport(1),
    )
    with pytest.raises(ValueError, match=r"optimizer=optimizer\.inner"):
        configuration.check_optimizer(wrapped, None, {})


def test_without_deepspeed_only_its_use_fails_and_says_what_to_install() -> None:
    error = error_of(
        "import sys; sys.modules['deepspeed'] = None\n"
        "from consensus_opt.integrations.deepspeed import initialize\n"
        "initialize(config={})"
    )
    assert error.startswith("ImportError")
    assert "pip install --no-build-isolation 'consensus-opt[deepspeed]'" in error


@pytest.mark.parametrize(
    "given",
    [
        {"optimizer": {"type": "Muon"}},
        {"bfloat16": {"enabled": True}, "data_types": {"grad_accum_dtype": "float32"}},
    ],
    ids=str,
)
def test_what_the_exchange_refuses_is_known_before_an_engine_exists(given: dict[str, Any]) -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ValueError, match='write "stage"') as caught:
        configuration.check_exchange(given | {"zero_optimization": {"stage": 1}}, model)
    with pytest.raises(ValueError, match='write "stage"'):
        configuration.check_exchange(given | {"zero_optimization": True}, model)
    (advised,) = re.findall(r'write "stage": (\d)', str(caught.value))
    configuration.check_exchange(given | {"zero_optimization": {"stage": int(advised)}}, model)
