"""The fused kernels: in Triton's interpreter against the plain operations, and compiled for GPUs.

Only child processes use Triton, because its interpreter cannot be switched off again.
"""

import importlib
import os
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from consensus_opt import ConsensusOptimizer, StackedTransport
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.compression.parameters import fused, self_check
from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.compression.parameters.operations import MeanFactors, Operations
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.sample import Sample
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.transport import SoloTransport
from tests.support import one_bit
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.device import KERNELS

CPU = torch.device("cpu")


def use_triton(is_interpreted: bool) -> None:
    os.environ["TRITON_INTERPRET"] = str(int(is_interpreted))
    if is_interpreted and "triton" in sys.modules:  # a CUDA build of torch has imported its own
        importlib.reload(sys.modules["triton.language.standard"])  # to interpret tl.sum too
        importlib.reload(sys.modules["triton.language"])
    warnings.filterwarnings("ignore", category=RuntimeWarning)  # numpy's, of 0 / 0 and the like


def bytes_for_a_value() -> dict[str, float]:
    """Count what each kernel loads and stores, for one bit of fp32 values and two senders."""
    from triton.runtime.interpreter import interpreter_builder as builder

    moved, values, run = Counter[str](), Counter[str](), fused.launch

    def counted(real: Any, position: int, *arguments: Any) -> Any:
        size = arguments[0].get_element_ty().primitive_bitwidth / 8
        moved[next(reversed(values))] += size * int(arguments[position].data.sum())
        return real(*arguments)

    def noted(name: str, programs: int, *others: Any) -> None:
        values[name] = values.pop(name, 0) + programs * fused.ROWS * BLOCK
        run(name, programs, *others)

    builder.create_masked_load = partial(counted, builder.create_masked_load, 1)
    builder.create_masked_store = partial(counted, builder.create_masked_store, 2)
    fused.launch = noted
    x = Buckets([torch.randn(4 * BLOCK)])
    fused.FusedSample(x, [(0, 0, 4 * BLOCK)], x.rows[0]).read()
    operations = fused.FusedOperations(Blocks(x, 1), Part())
    reference, state = torch.zeros(4, BLOCK), torch.zeros(4, BLOCK, dtype=torch.bfloat16)
    message = torch.empty(4, BLOCK_BYTES, dtype=torch.uint8)
    operations.pack(reference, 1.0, message)
    received, residual = torch.stack([message, message]), torch.empty_like(state)
    operations.average(0, received, state, 1.0, message, residual)
    operations.keep(residual, state)
    operations.apply_mean(reference, message, received[:1], MeanFactors(1, 1), None)
    operations.apply_gossip(reference, message, received, [[0.5]] * 2, state.float(), 1.0, None)
    assert x.tensors[0]._version == 2  # autograd and Horovod's engine learn of both writes
    return {name: moved[name] / values[name] for name in values}


def interpret(_: int) -> dict[str, float]:
    use_triton(is_interpreted=True)
    self_check.DEVICE_TYPE = "cpu"  # or it would check the CPU kernels
    assert self_check._difference(CPU) == ""
    return bytes_for_a_value()


def test_kernels_give_the_bits_of_the_plain_operations_in_one_pass() -> None:
    (found,) = run_ranks(1, interpret, timeout=400)
    assert found.keys() == KERNELS.keys()
    for name, (size, _) in KERNELS.items():
        assert 0 < found[name] <= size + 0.3, name


def train_beside_plain_ranks(rank: int) -> None:
    launches, run = Counter[str](), fused.launch
    if rank == 1:
        use_triton(is_interpreted=True)
        vars(self_check).update(DEVICE_TYPE="cpu", has_kernels=lambda _: True)
        fused.ROWS = 8  # the interpreter's time goes with the number of programs
        fused.launch = lambda *given: (launches.update([given[0]]), run(*given))
    warnings.filterwarnings("error", module="consensus_opt")
    pair = dist.new_group([0, 1])
    for name, size, steps in ("ring", 3, 4), ("waiting", 3, 4), ("in the background", 2, 6):
        if rank >= size:
            return
        wrap = partial(ConsensusOptimizer, transport=TorchTransport(pair if size == 2 else None))
        model, optimizer = one_bit.start(wrap, name)
        found = one_bit.train(model, optimizer, [rank], range(steps))
        optimizer.mean_of(0)
        stacked = one_bit.start(
            partial(ConsensusOptimizer, transport=StackedTransport(size)), name, (size,)
        )
        expected = one_bit.train(*stacked, list(range(size)), range(steps))
        torch.testing.assert_close(found, expected[rank], rtol=0, atol=1e-6 * (name == "ring"))
        own, of_all = (
            each.workers.state.compressors[0].buffers[0] for each in (optimizer, stacked[1])
        )
        assert torch.equal(own.view(torch.int32), of_all[rank].view(torch.int32)), name
    assert launches.keys() == (KERNELS.keys() if rank == 1 else set())


def test_ranks_with_and_without_kernels_train_as_one_simulation() -> None:
    run_ranks(3, train_beside_plain_ranks, timeout=400)


def compile_kernels(_: int, cache: Path) -> dict[tuple[str, int], str]:
    """Return the PTX of each kernel and GPU, for the arguments that the self-check passes."""
    use_triton(is_interpreted=False)
    os.environ["TRITON_CACHE_DIR"] = str(cache)
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import mangle_type

    from consensus_opt.compression.parameters import kernels

    calls: dict[str, dict[str, Any]] = {}
    fused.launch = lambda name, _, given, __: calls.update({name: given | {"ROWS": fused.ROWS}})
    for group, part in product(self_check._GROUPS, self_check._PARTS):
        self_check._results(fused.FusedOperations, fused.FusedSample, CPU, group, part)
    found = {}
    for name, given in calls.items():
        kernel = getattr(kernels, name)
        assert given.keys() == set(kernel.arg_names)
        integers = [p for p in kernel.params if type(given[p.name]) is int and not p.is_constexpr]
        assert all(each.do_not_specialize for each in integers)  # or a later step compiles anew
        types = {key: mangle_type(given[key]) for key in kernel.arg_names} | {"ROWS": "constexpr"}
        pointers = [i for i, kind in enumerate(types.values()) if kind.startswith("*")]
        aligned = {(i,): [["tt.divisibility", 16]] for i in pointers}
        source = triton.compiler.ASTSource(kernel, types, {"ROWS": fused.ROWS}, aligned)
        for capability in 80, 90:
            made = triton.compile(source, GPUTarget("cuda", capability, 32), fused.OPTIONS)
            assert made.asm["cubin"]
            found[name, capability] = made.asm["ptx"]
    return found


def test_kernels_compile_for_a100_and_h100_and_round_as_a_cpu_does(tmp_path: Path) -> None:
    (found,) = run_ranks(1, compile_kernels, tmp_path, timeout=400)
    assert found.keys() == {(name, capability) for name in KERNELS for capability in (80, 90)}
    for (name, capability), ptx in found.items():
        assert f".target sm_{capability}" in ptx
        assert not [word for word in ("fma.", ".ftz", "div.full", ".approx") if word in ptx], name


@pytest.fixture
def as_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    monkeypatch.setattr(self_check, "DEVICE_TYPE", "cpu")
    monkeypatch.setitem(sys.modules, "triton", None)
    self_check.has_kernels.cache_clear()
    yield monkeypatch
    self_check.has_kernels.cache_clear()


def exchange_alone() -> torch.Tensor:
    """Return the reference after three exchanges of a single worker, as an elastic job has one."""
    x, compressor = Buckets([torch.ones(700)]), OneBit()
    for _ in range(3):
        compressor.encode(SoloTransport(), x, Part(), None)
        compressor.apply(x, 1.0, None)
        x.rows[0] += torch.arange(700.0).sin()
    return compressor.buffers[0]


class LastBitOff(Operations):
    def apply_mean(self, reference: Any, message: Any, received: Any, factors: Any, gate: Any):
        factors = factors._replace(advance=factors.advance * (1 + 2**-23))
        super().apply_mean(reference, message, received, factors, gate)


@pytest.mark.parametrize(
    ("kind", "why"),
    [(fused.FusedOperations, "ModuleNotFoundError.*triton"), (LastBitOff, "another reference")],
)
def test_a_run_says_once_that_kernels_fail_and_goes_on_without(
    kind: Any, why: str, as_on_a_gpu: pytest.MonkeyPatch
) -> None:
    as_on_a_gpu.setattr(self_check, "FusedOperations", kind)
    as_on_a_gpu.setattr(self_check, "FusedSample", Sample)
    with pytest.warns(UserWarning, match=f"fused kernels.*{why}") as caught:
        found = exchange_alone()
    assert sum("fused kernels" in str(each.message) for each in caught) == 1
    as_on_a_gpu.setattr(self_check, "DEVICE_TYPE", "cuda")
    assert torch.equal(found, exchange_alone())
    assert found.flatten()[:700].std() > 0.5


@pytest.mark.filterwarnings("error")
def test_kernels_can_be_turned_off(as_on_a_gpu: pytest.MonkeyPatch) -> None:
    as_on_a_gpu.setenv("CONSENSUS_OPT_KERNELS", "off")
    with pytest.raises(ValueError, match="'off', and can be 0 or 1"):
        self_check.has_kernels(CPU)
    as_on_a_gpu.setenv("CONSENSUS_OPT_KERNELS", "0")
    assert not self_check.has_kernels(CPU)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("dtype", "batch"), [(torch.float64, ()), (torch.float32, (2,))])
@pytest.mark.usefixtures("as_on_a_gpu")
def test_fp64_and_stacked_workers_take_the_plain_operations(dtype: Any, batch: Any) -> None:
    x = Buckets([torch.ones(*batch, 5), torch.ones(*batch, 5, dtype=dtype)], batch)
    assert type(self_check.operations_for(Blocks(x, 1), Part())) is Operations
