"""Pickles find what has moved; ``tests/released`` resumes whole ones."""

import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from consensus_opt import Fixed, Method, controlled_streaming, quantized_gradients, streaming
from consensus_opt.migrations.pickles import MOVED


def test_each_old_name_is_found_by_a_program_that_has_not_imported_the_package() -> None:
    names = [(module, name) for module in MOVED for name in MOVED[module] if "Horovod" not in name]
    program = f"""
import pickle
for module, name in {names}:
    found = pickle.loads(f"cconsensus_opt.{{module}}\\n{{name}}\\n.".encode())
    print(found.__module__.removeprefix("consensus_opt."), found.__name__, sep=":")
"""
    command = [sys.executable, "-W", "error::DeprecationWarning:__main__", "-c", program]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert shown.split() == [MOVED[module][name] for module, name in names]


@pytest.mark.parametrize("path", ["gone", "rounds.gone", "rounds.telemetry.gone"])
def test_an_unknown_module_is_not_found(path: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=f"consensus_opt.{path}"):
        import_module(f"consensus_opt.{path}")


@pytest.mark.parametrize("module", ["rounds.telemetry", "backends.ddp"])
def test_an_unknown_name_is_not_found(module: str) -> None:
    assert not hasattr(import_module(f"consensus_opt.{module}"), "gone")


def test_a_method_may_have_been_pickled_with_other_fields() -> None:
    """A field that the pickle lacks has its default, and one that has gone is ignored."""
    old = Method.__new__(Method)
    vars(old).update(gradient_bits=4, column_scales=False)
    assert pickle.loads(pickle.dumps(old)) == quantized_gradients()


def test_pickled_streaming_methods_get_their_control_and_their_round_trip() -> None:
    fixed, far = streaming(), controlled_streaming(round_trip=4)
    vars(fixed)["control"] = Fixed()
    del vars(far)["round_trip"]
    assert pickle.loads(pickle.dumps(fixed)) == streaming()
    assert pickle.loads(pickle.dumps(far)) == controlled_streaming(round_trip=4)
