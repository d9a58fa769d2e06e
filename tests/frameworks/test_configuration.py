"""A framework's configuration file or command line names a method."""

from pathlib import Path
from typing import Any

import pytest
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.strategies import DDPStrategy

from consensus_opt import local_sgd, quantized_gradients
from consensus_opt.integrations.from_json import as_method

pytestmark = pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")
STRATEGY = "consensus_opt.integrations.lightning.ConsensusStrategy"
EIGHT_BITS = [
    "quantized_gradients(bits=8)",
    "consensus_opt.quantized_gradients(bits=8)",
    '{"method": "quantized_gradients", "bits": 8}',
    {"method": "quantized_gradients", "bits": 8},
    {"name": "QuantizedGradients", "bits": "8"},
    {"type": "quantized_gradients", "params": {"bits": 8}},
    {"class_path": "consensus_opt.quantized_gradients", "init_args": {"bits": 8}},
    {"class_path": "consensus_opt.Method", "init_args": {"gradient_bits": 8}},
    {"quantized_gradients": {"bits": 8}},
    {"method": "quantized_gradients(bits=8)"},
]


class Module(LightningModule):
    pass


def cli(arguments: Any) -> LightningCLI:
    defaults = {"accelerator": "cpu", "logger": False}
    options = {"run": False, "seed_everything_default": False, "trainer_defaults": defaults}
    return LightningCLI(Module, args=arguments, **options)


@pytest.mark.parametrize("method", EIGHT_BITS, ids=str)
def test_lightning_cli_reads_each_spelling(method: Any) -> None:
    strategy = {"class_path": STRATEGY, "init_args": {"method": method}}
    assert cli({"trainer": {"strategy": strategy}}).trainer.strategy._method == quantized_gradients(
        8
    )


def test_lightning_cli_passes_the_arguments_of_ddp() -> None:
    arguments = {"method": "auto", "process_group_backend": "gloo", "find_unused_parameters": True}
    strategy = cli({"trainer": {"strategy": {"class_path": STRATEGY, "init_args": arguments}}})
    assert isinstance(strategy.trainer.strategy, DDPStrategy)
    assert strategy.trainer.strategy.process_group_backend == "gloo"


def test_the_command_line_gives_options_and_its_saved_configuration_loads(tmp_path: Path) -> None:
    options = ["method.name=local_sgd", "method.period=8", "consensus.replica_size=node"]
    first = cli([f"--trainer.strategy={STRATEGY}", *(f"--trainer.strategy.{o}" for o in options)])
    (file := tmp_path / "config.yaml").write_text(first.parser.dump(first.config))
    strategy = cli([f"--config={file}"]).trainer.strategy
    assert (strategy._method, strategy._consensus) == (local_sgd(8), {"replica_size": "node"})


@pytest.mark.parametrize(
    ("method", "said"),
    [
        ("quantised_gradients", 'did you mean "quantized_gradients"'),
        ("quantized_gradients(bits=5)", "has bits=5: .* 2, 4 or 8"),
        ("quantized_gradients(bits=", "a value has to follow"),
        ("local_sgd(8, 2)", "needs a name"),
        ("local_sgd(period=print())", "type is not known"),
        ({"bits": 8}, "has to name a method"),
        ({}, "has to name a method"),
        ({"name": "dppf", "method": "lsgd"}, "method is given twice"),
        (quantized_gradients, "function quantized_gradients.*has to name a method"),
    ],
)
def test_a_wrong_spelling_is_told_what_to_write(method: Any, said: str) -> None:
    with pytest.raises((TypeError, ValueError), match=said):
        as_method(method)
