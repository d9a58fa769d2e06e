"""The memory layout of tensors, and whether they can be averaged."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

_PLAIN = Tensor, torch.nn.Parameter
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_SEARCHED_BYTES = 32 << 20
_AUTOCAST_DEVICES = "cpu", "cuda", "mps", "xpu"


@contextmanager
def without_autocast() -> Iterator[None]:
    """Suspend the script's autocast, in which products overflow and ``cat`` rejects some dtypes."""
    devices = [each for each in _AUTOCAST_DEVICES if torch.is_autocast_enabled(each)]
    for device in devices:  # a nested torch.autocast would take ten times as long
        torch.set_autocast_enabled(device, False)
    try:
        yield
    finally:
        for device in devices:
            torch.set_autocast_enabled(device, True)


def local(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, and any other tensor as it is."""
    if type(tensor) in _PLAIN or not hasattr(tensor, "to_local"):  # the first test is faster
        return tensor
    with torch.no_grad():  # where it is the shard itself, and not a view of it
        shard: Tensor = tensor.to_local()
    return shard


def addresses(tensors: Iterable[Tensor]) -> list[int]:
    """Return where the local values of each tensor begin."""
    plain = torch.nn.Parameter
    return [(t if type(t) is plain else local(t)).data_ptr() for t in tensors]


def in_memory_order(tensor: Tensor, batch: tuple[int, ...] = ()) -> Tensor:
    """Return a real view of the tensor whose axes, behind ``batch``, are sorted by stride."""
    tensor = local(tensor).detach()
    if tuple(tensor.shape[: len(batch)]) != batch:
        raise ValueError(
            f"a parameter has shape {tuple(tensor.shape)}, and StackedTransport{batch} needs one "
            f"row a worker, the shape {batch} + (...); stack the workers' parameters first"
        )
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    if real.is_contiguous():
        return real
    strides = real.stride()
    axes = range(len(batch), real.dim())
    return real.permute(*range(len(batch)), *sorted(axes, key=lambda axis: -strides[axis]))


def is_capturing(device: torch.device) -> bool:
    """Tell whether kernels now go into a CUDA graph, whose replays run no Python."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def start_copy_to_host(tensor: Tensor) -> Callable[[], Tensor]:
    """Copy to the CPU without waiting for a GPU; return what waits for the copy, in any thread."""
    if not tensor.is_cuda:
        return tensor.cpu
    copy = tensor.to("cpu", non_blocking=True)
    is_copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    is_copied.record(torch.cuda.current_stream(tensor.device))

    def result() -> Tensor:
        is_copied.synchronize()  # a blocking event sleeps; any other would spin for a whole step
        return copy

    return result


def start_copy_to_device(array: NDArray[Any], device: torch.device) -> Tensor:
    """Copy to a device on its current stream; through pinned memory, so the host does not wait."""
    values = torch.from_numpy(array)
    if device.type == "cuda":
        values = torch.empty_like(values, pin_memory=True).copy_(values)
    return values.to(device, non_blocking=True)


def overwrite(tensor: Tensor, values: Tensor) -> None:
    """Copy values to a tensor of any strides; an expanded axis is written only once."""
    for axis, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[axis] > 1:
            tensor, values = tensor.narrow(axis, 0, 1), values.narrow(axis, 0, 1)
    tensor.copy_(values)


def can_be_averaged(tensor: Tensor) -> bool:
    """Tell whether a tensor is plain and dense: not sparse, nested, quantized or fp8."""
    tensor = local(tensor)
    own = type(tensor).__torch_dispatch__ == Tensor.__torch_dispatch__  # no wrapper subclass
    is_fp8 = tensor.is_floating_point() and tensor.element_size() == 1  # without arithmetic
    packed = tensor.is_nested or tensor.is_quantized
    return tensor.layout == torch.strided and own and not packed and not is_fp8


def has_mean(tensor: Tensor) -> bool:
    """Tell whether averaging is meaningful: integer tensors are counters and index tables."""
    return can_be_averaged(tensor) and (tensor.is_floating_point() or tensor.is_complex())


def layout(tensor: Tensor, batch: tuple[int, ...] = ()) -> str:
    """Describe shape, dtype and memory format, which must be identical on all ranks."""
    tensor = local(tensor)
    strides = tensor.stride()
    axes = [a for a, size in enumerate(tensor.shape) if size != 1 and a >= len(batch)]
    order = sorted(axes, key=lambda axis: -strides[axis])
    unusual = order != axes and tensor.numel() > 0
    text = f"shape {tuple(tensor.shape)}, {tensor.dtype}"
    return f"{text}, axes in memory {tuple(order)}" if unusual else text


def searched_views(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the views to search for NaN and writes: all values, except of a large CPU model.

    There a pass over memory takes a tenth of a round, so only a matrix's first row and column are
    read. A gradient is an outer product, so a NaN in a batch fills whole rows or columns.
    """
    found = [local(tensor).detach() for tensor in tensors]
    is_large = sum(tensor.nbytes for tensor in found if tensor.is_cpu) > _SEARCHED_BYTES
    views = []
    for tensor in found:
        is_matrix = tensor.is_cpu and tensor.dim() > 1
        views += [tensor[:1], tensor[:, :1]] if is_large and is_matrix else [tensor]
    return views


def norms(tensors: Sequence[Tensor], order: float = 2) -> Tensor:
    """Return the tensors' norms in one vector, in fp32 or wider; half precision comes last."""
    halves = [tensor for tensor in tensors if tensor.itemsize == 2]
    others = [tensor for tensor in tensors if tensor.itemsize != 2] if halves else list(tensors)
    found = list(torch._foreach_norm(others, order)) if others else []
    found += torch._foreach_norm(halves, order, dtype=torch.float32) if halves else []
    device = next((each.device for each in found if not each.is_cpu), None)
    if device is not None:
        found = [each if each.device == device else each.to(device) for each in found]
    return torch.stack(found)


def bits_of(tensor: Tensor) -> Tensor:
    """Return a view of a tensor's values as integers."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return real.view(_INTEGERS[real.itemsize])


def distinct(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the tensors without those that alias an earlier one."""
    places: dict[object, Tensor] = {}
    for tensor in tensors:
        places.setdefault(_place(tensor), tensor)
    return list(places.values())


def _place(tensor: Tensor) -> object:
    """Return what aliases have in common, on every rank: an empty shard has no address."""
    shard = local(tensor)
    if shard.numel():
        return shard.data_ptr(), tensor.numel()
    if tensor.numel():
        return shard.untyped_storage(), shard.storage_offset(), tensor.numel()
    return id(tensor)
