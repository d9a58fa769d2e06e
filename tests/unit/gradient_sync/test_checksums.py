"""The checksums of parameters, and what the workers conclude from them."""

import pickle
from itertools import combinations

import numpy as np
import pytest
import torch

from consensus_opt import quantized_gradients
from consensus_opt.gradient_sync import checksums
from consensus_opt.gradient_sync.checksums import ABSENT, Checksums
from consensus_opt.gradient_sync.differences import Header, find_difference, message
from consensus_opt.integrations.from_json import method_from_json

DTYPES = "float8_e4m3fn float16 bfloat16 float32 float64 complex64 complex128"
FORMATS = {
    "contiguous": lambda x: x,
    "channels last": lambda x: x.view(1, 2, 2, 3).permute(0, 3, 1, 2),
    "with gaps": lambda x: x.view(2, 6)[:, 1::2],
    "at an odd offset": lambda x: x[1:],
    "scalar": lambda x: x[5],
    "conjugate": torch.conj,
    "empty": lambda x: x[:0],
}


def checksum(tensor: torch.Tensor) -> int:
    return Checksums([[tensor]]).read()[0]


@pytest.mark.parametrize("name", DTYPES.split())
def test_each_bit_counts_in_any_memory_format(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checksums, "_CPU_WORDS", 5)
    dtype = getattr(torch, name)
    memory = np.zeros((12, dtype.itemsize), dtype=np.uint8)
    memory[5] = 255  # a NaN, whose payload counts too
    for view in FORMATS.values():
        tensor = view(torch.from_numpy(memory).view(dtype).view(-1))
        held = view(torch.arange(12)).flatten().tolist()
        before = checksum(tensor)
        for bit in range(max(12, 8 * dtype.itemsize)):
            place = bit % 12, bit // 8 % dtype.itemsize
            memory[place] ^= 1 << bit % 8
            assert (checksum(tensor) != before) == (place[0] in held)
            memory[place] ^= 1 << bit % 8


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_flipped_signs_do_not_cancel(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of alternating signs, two flips may also swap two values, and four may swap two chunks."""
    monkeypatch.setattr(checksums, "_CPU_WORDS", 4)
    variants = []
    for places in (), *combinations(range(8), 2), *combinations(range(8), 4):
        values = torch.tensor([1, -1] * 4, dtype=dtype)
        values[list(places)] *= -1
        variants.append([values])
    assert len(set(Checksums(variants).read())) == len(variants)


def test_the_minority_and_the_first_parameter_of_the_model_are_named() -> None:
    table = [[7, 9, 5], [ABSENT] * 3, [7, 8, 5], [7, 8, 5], [6, 8, 5]]
    rows = np.stack([message(each, Header(40, False, True)) for each in table])
    names = {2: "stem", 1: "body", 0: "head"}
    assert find_difference(rows, names) == (
        40,
        "The check in step 40 found that workers 0, 4 differ from worker 2. That concerns 2 of 3 "
        "parameters, and the first is 'body'.",
    )
    assert find_difference(rows[1:4], names) is None


def test_the_switch_is_read_from_json_and_leaves_the_repr_alone() -> None:
    off = quantized_gradients(check_identical=False)
    assert method_from_json({"method": "quantized_gradients", "check_identical": False}) == off
    assert pickle.loads(pickle.dumps(off)) == off != quantized_gradients()
    assert repr(off) == repr(quantized_gradients())
    with pytest.raises(TypeError, match="check_identical is 'no'; it must be True or False"):
        quantized_gradients(check_identical="no")
