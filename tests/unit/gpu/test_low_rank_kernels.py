"""The kernels of low-rank gradients, in Triton's interpreter and in its compiler."""

import os
from pathlib import Path
from typing import Any

import torch

from consensus_opt.compression.gradients.low_rank import fused, self_check
from tests.support.harness import run_ranks
from tests.unit.gpu.test_kernels import CPU, use_triton

HIGH_RANKS = self_check.Case([(130, 260), (70, 64)], (96, 48), 0)


def interpret(_: int) -> list[str]:
    use_triton(is_interpreted=True)
    return [self_check.difference(CPU), self_check.difference(CPU, [HIGH_RANKS], [torch.float32])]


def test_the_kernels_give_what_the_plain_operations_give() -> None:
    assert run_ranks(1, interpret, timeout=300) == [["", ""]]


def compile_kernels(_: int, cache: Path) -> dict[str, tuple[str, int]]:
    """Return the PTX and the shared memory of each kernel, for aligned matrices of a high rank."""
    use_triton(is_interpreted=False)
    os.environ["TRITON_CACHE_DIR"] = str(cache)
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import create_function_from_signature

    target, found = GPUTarget("cuda", 80, 32), {}
    backend = triton.compiler.make_backend(target)

    def compile_one(name: str, _: int, *arguments: Any, **given: Any) -> None:
        kernel = fused.kernel_named(name)
        bind = create_function_from_signature(kernel.signature, kernel.params, backend)
        given["enable_fp_fusion"] = False
        options, *source = kernel._pack_args(backend, given, *bind(*arguments, **given))
        made = triton.compile(triton.compiler.ASTSource(kernel, *source), target, vars(options))
        found[name] = made.asm["ptx"], made.metadata.shared

    fused.launch = compile_one
    self_check.results(self_check.FUSED, HIGH_RANKS, torch.float32, CPU)
    return found


def test_they_compile_for_an_a100_and_what_ranks_share_rounds_as_on_a_cpu(tmp_path: Path) -> None:
    (found,) = run_ranks(1, compile_kernels, tmp_path, timeout=400)
    of_workers = {"take_rows", "take_columns", "look_ahead", "shift"}
    rounding = {"round_factors", "round_vectors", "eliminate"}
    shared = rounding | {"expand", "find_largest", "find_grams", "combine", "write_bases"}
    assert found.keys() == of_workers | shared
    for name in shared:
        ptx, _ = found[name]
        assert not [word for word in ("fma.", ".ftz", "div.full", ".approx") if word in ptx], name
    for name in rounding:
        assert "0f4B400000" in found[name][0], name  # the compiler has kept ROUNDER
    for name in *of_workers, "expand":
        assert "st.global.v4" in found[name][0], name
    assert max(size for _, size in found.values()) <= 99 << 10  # the least since Ampere
