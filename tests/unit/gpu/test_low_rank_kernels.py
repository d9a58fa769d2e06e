"""The kernels of low-rank gradients, in Triton's interpreter and in its compiler."""

import os
from pathlib import Path
from typing import Any

import torch

from consensus_opt.compression.gradients.low_rank import fused, self_check
from tests.support.harness import run_ranks
from tests.unit.gpu.test_kernels import CPU, use_triton


def interpret(_: int) -> list[str]:
    use_triton(is_interpreted=True)
    high_ranks = self_check.Case([(130, 260), (70, 64)], (96, 48), 0)
    return [self_check.difference(CPU), self_check.difference(CPU, [high_ranks], [torch.float32])]


def test_the_kernels_give_what_the_plain_operations_give() -> None:
    assert run_ranks(1, interpret, timeout=300) == [["", ""]]


def compile_kernels(_: int, cache: Path) -> dict[tuple[str, int], str]:
    """Return the PTX of each kernel that the self-check launches."""
    use_triton(is_interpreted=False)
    os.environ["TRITON_CACHE_DIR"] = str(cache)
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import create_function_from_signature

    from consensus_opt.compression.gradients.low_rank import kernels

    target, found = GPUTarget("cuda", 80, 32), {}
    backend = triton.compiler.make_backend(target)

    def compile_one(name: str, _: int, *arguments: Any, num_warps: int = 4, **given: Any) -> None:
        kernel = getattr(kernels, name)
        bind = create_function_from_signature(kernel.signature, kernel.params, backend)
        _, specialization, unknown = bind(*arguments, **given)
        assert not unknown
        types = dict(zip(kernel.arg_names, (kind for kind, _ in specialization), strict=True))
        constants = {key: value for key, value in given.items() if key.isupper()}
        source = triton.compiler.ASTSource(kernel, types, constants)
        made = triton.compile(source, target, {"num_warps": num_warps, "enable_fp_fusion": False})
        found[name, given.get("OF_COLUMNS", 0)] = made.asm["ptx"]

    fused.launch = compile_one
    self_check.results(self_check.FUSED, (5, 2), torch.float32, CPU)
    return found


def test_they_compile_for_an_a100_and_what_ranks_share_rounds_as_on_a_cpu(tmp_path: Path) -> None:
    (found,) = run_ranks(1, compile_kernels, tmp_path, timeout=400)
    assert {name for name, _ in found} == {"take", "expand", "look_ahead", "eliminate"}
    for name in "expand", "eliminate":
        ptx = found[name, 0]
        assert not [word for word in ("fma.", ".ftz", "div.full", ".approx") if word in ptx], name
    assert "0f4B400000" in found["expand", 0]  # the compiler has kept ROUNDER
