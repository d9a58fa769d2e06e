"""A GPU for a process that has none: torch's fake CUDA tensors, and streams that are clocks.

The package's CUDA branches run at full model size, with torch's own device checks. Tensors have no
values. Each stream and host thread has a simulated time, and a vector clock that finds data races.
Races include those over a freed block, and a CUDA graph can be captured. The sharing of a GPU
between kernels is not simulated.

``SimulatedGPU()`` patches torch and ``time.perf_counter`` for good: create it only in a child
process.
"""

import ctypes
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from os.path import basename
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode, in_kernel_invocation_manager
from torch.utils._python_dispatch import TorchDispatchMode

from consensus_opt.compression.gradients import fused as quantized_fused
from consensus_opt.compression.gradients import self_check as quantized_check
from consensus_opt.compression.parameters import fused, self_check
from consensus_opt.compression.parameters.blocks import ADDRESSABLE
from consensus_opt.compression.parameters.signs import BLOCK
from consensus_opt.gradient_sync import stages, worker
from consensus_opt.rounds import check, link_timer
from consensus_opt.transports import pipeline
from tests.support.simulated_gpu.allocator import Allocation, Allocator
from tests.support.simulated_gpu.caching import CachedResult, is_repeatable, layout_of
from tests.support.simulated_gpu.streams import DEVICE as DEVICE
from tests.support.simulated_gpu.streams import (
    CaptureError,
    Event,
    Graph,
    Host,
    Stream,
    Timeline,
    check_capture,
)

LAUNCH_SECONDS = 1e-5
MEMORY_SPEED = 1.5e12
HOST_COPY_SPEED = 12e9
"""Host time of a launch; bytes/s of a kernel, and of a copy between the host and the GPU."""
KERNELS = {
    "sample": (28.0, ["out"]),
    "pack": (8.3, ["message"]),
    "average": (4.5, ["message", "residual"]),
    "keep": (4.1, ["state"]),
    "apply_mean": (16.5, ["reference", "x"]),
    "apply_gossip": (24.7, ["reference", "correction", "x"]),
}
"""The bytes that each moves for a value, as test_kernels.py counts them, and what it writes."""
_ATEN: Any = torch.ops.aten
_DEVICE_OF = torch.ops.prim.device.default
_PACKAGE = str(Path(pipeline.__file__).parents[1])


class _Storage:
    """Its address; and the number of each stream's last kernel that has used it, or a span."""

    _addresses = count(1 << 36, 1 << 36)
    made: Allocation | None = None

    def __init__(self) -> None:
        self.address = next(self._addresses)
        self.latest: dict[Stream, int] = {}
        self.accesses = defaultdict[Stream, dict[tuple[range, bool], int]](dict)


class SimulatedGPU:
    """Takes the place of ``torch.cuda`` in this process.

    Attributes:
        log: Counts by thread ("training" or "round"), kind of event, and line of the package.
        races: Lines of the package that touch memory in no defined order with another stream,
            or whose memory is freed too early.
        graph: The graph that is being captured.
        selected: The GPUs that any thread has selected, and so has a CUDA context on.
        has_kernels: What the self-check of the fused kernels is taken to have found.
        finds_races: Whether to search for them, which takes time.
        python_seconds: What the host computes when it joins a round's thread, beside launches.
    """

    def __init__(self) -> None:
        self.log = Counter[tuple[str, str, str]]()
        self.races = set[str]()
        self.selected = set[int]()
        self.host = Host("training")
        self.compute_stream = Stream(self)
        self.has_kernels = True
        self.finds_races = True
        self.python_seconds = 0.0
        self.graph: Graph | None = None
        self.allocator = Allocator(self)
        self._queued = set[Stream]()
        self.results: dict[Any, CachedResult] = {}  # by operation and its arguments' layouts
        self._threads: list[Callable[[], Any]] = []
        self._fakes = FakeTensorMode(allow_non_fake_inputs=True)
        self._install()
        self.set_device(DEVICE)
        _Dispatch(self).__enter__()

    def _install(self) -> None:
        library = ctypes.CDLL(str(next(Path(torch.__file__).parent.glob("lib/libc10.*"))))
        symbol = "_ZN3c104impl26device_guard_impl_registryE"
        guards = (ctypes.c_void_p * 21).in_dll(library, symbol)
        cuda = 1
        meta = 14
        guards[cuda] = guards[meta]  # torch needs a device guard, and this one does nothing
        replaced = {
            "Stream": partial(Stream, self),
            "Event": partial(Event, self),
            "current_stream": self.current_stream,
            "default_stream": lambda _: self.compute_stream,
            "set_stream": self.set_stream,
            "set_device": self.set_device,
            "synchronize": lambda device=None: self.synchronize(),
            "get_device_capability": lambda device=None: (8, 0),
            "is_initialized": lambda: True,
            "is_current_stream_capturing": lambda: self.current_stream().graph is not None,
            "_get_device_index": lambda *_: self.host.device_index,
            "_lazy_init": lambda: None,
        }
        vars(torch.cuda).update(replaced)
        fake: Any = FakeTensor
        fake.record_stream = _record_stream
        fake.data_ptr = lambda tensor: _memory(tensor)[0].address + _memory(tensor)[1].start
        Tensor.numpy = lambda tensor, real=Tensor.numpy: real(self.read_on_host(tensor))
        vars(self_check)["has_kernels"] = lambda _: self.has_kernels
        vars(fused)["launch"] = self._launch_fused
        vars(quantized_check)["has_kernels"] = lambda _: self.has_kernels
        vars(worker)["has_kernels"] = lambda _: self.has_kernels
        vars(quantized_fused)["launch"] = self._launch_quantized
        executor = SimpleNamespace(submit=self._submit, shutdown=lambda wait: None)
        vars(pipeline)["ThreadPoolExecutor"] = lambda _: executor
        vars(stages)["ThreadPoolExecutor"] = self._one_thread
        vars(check)["time"] = SimpleNamespace(sleep=self.pause)
        vars(link_timer)["perf_counter"] = vars(time)["perf_counter"] = lambda: self.host.time

    def pause(self, seconds: float) -> None:
        """Let the host sleep or compute."""
        self.host.time += seconds

    def set_device(self, device: torch.device) -> None:
        self.host.device_index = device.index
        self.selected.add(device.index)

    def set_stream(self, stream: Stream) -> None:
        self.set_device(stream.device)
        self.host.streams[stream.device.index] = stream

    def current_stream(self, device: torch.device | None = None) -> Stream:
        index = self.host.device_index if device is None else device.index
        if index != DEVICE.index:
            return Stream(self, torch.device("cuda", index))
        return self.host.streams.get(index, self.compute_stream)

    def count(self, kind: str, number: int = 1) -> None:
        self.log[self.host.name, kind, _line()] += number

    def wait_for(self, timeline: Timeline) -> None:
        """Block the host."""
        check_capture(self, "a host wait", timeline)
        self.count("host wait")
        self.host.follow(timeline)
        self.allocator.complete.follow(timeline)

    def synchronize(self) -> None:
        """Wait for all streams."""
        for stream in self._queued:
            self.wait_for(stream)

    def run(
        self,
        seconds: float,
        reads: Iterable[Any] = (),
        writes: Iterable[Any] = (),
        stream: Stream | None = None,
    ) -> None:
        """Queue a kernel, by default on the current stream."""
        stream = stream or self.current_stream(DEVICE)
        if stream is self.compute_stream and self.host.name == "round":
            self.count("use of the compute stream")
        if self.graph and (self.host is self.graph.host) != (stream.graph is not None):
            raise CaptureError("a replay would repeat other kernels than this thread has queued")
        self.host.time += LAUNCH_SECONDS
        stream.follow(self.host)
        self.allocator.reuse(stream)
        self._queued.add(stream)
        stream.time += seconds
        stream.known[stream] += 1
        for tensors, is_write in (reads, False), (writes, True):
            for tensor in _fakes(tensors) if self.finds_races else ():
                self.access(stream, *_memory(tensor), is_write)

    def launch(self, size: float, reads: Iterable[Any], writes: Iterable[Any]) -> None:
        """Queue a kernel that moves so many bytes."""
        self.count("launch")
        self.count("byte", round(size))
        self.run(size / MEMORY_SPEED, reads, writes)

    def _launch_fused(self, name: str, programs: int, given: Any, x: Any) -> None:
        given = given | {"x": x.rows if "addresses" in given else []}
        size, written = KERNELS[name]
        values = programs * fused.ROWS * BLOCK
        self.launch(size * values, _leaves(given.values()), _leaves(map(given.get, written)))

    def _launch_quantized(self, name: str, programs: int, given: Any) -> None:
        """Such a kernel passes once over its tensors, and in ``flat`` only over the runs."""
        others = {"decode": {"flat"}, "find_exponents": {"exponents"}}
        written = others.get(name, {"residual", "message", "sums"})
        sizes = {key: value.nbytes for key, value in given.items() if isinstance(value, Tensor)}
        if "flat" in sizes and name != "find_exponents":  # that one reads whole gradients
            rows = given["received"].shape[1] if name == "decode" else len(given["message"])
            sizes["flat"] = rows * quantized_fused.BLOCK * ADDRESSABLE[given["kind"]].itemsize
        size = sum(sizes.values()) + sizes.get("residual", 0)
        self.launch(size, given.values(), map(given.get, written))

    def allocate(self, results: Iterable[Any]) -> None:
        """Give a block to each of these tensors that is new."""
        for tensor in _fakes(results) if self.finds_races else ():
            storage, _ = _memory(tensor)
            if storage.made is None:
                self.allocator.allocate(storage, _line())

    def access(self, stream: Stream, storage: _Storage, span: range, is_write: bool) -> None:
        """Note that the stream's last kernel uses these bytes, and look for a race."""
        if stream.graph:
            stream.graph.note(storage, span, is_write)
        for other, latest in storage.latest.items():
            if (known := stream.known[other]) >= latest:
                continue
            for (theirs, has_written), number in storage.accesses[other].items():
                overlaps = max(span.start, theirs.start) < min(span.stop, theirs.stop)
                if overlaps and (is_write or has_written) and known < number:
                    self.races.add(_line())
        storage.latest[stream] = stream.known[stream]
        storage.accesses[stream][span, is_write] = storage.latest[stream]

    def copy(self, source: Tensor, target: Tensor, non_blocking: bool) -> None:
        """Copy between the host and the GPU; only pinned memory lets the host go on."""
        stream = self.current_stream(DEVICE)
        is_download = isinstance(source, FakeTensor)
        self.run(source.nbytes / HOST_COPY_SPEED, [source], [target])
        storage = vars((target if is_download else source).untyped_storage())
        if is_download:
            _invent_values(target)
            storage["download"] = Counter({stream: stream.known[stream]})
            self.host.downloads |= storage["download"]
        if not (non_blocking and "pinned" in storage):
            self.count("blocking copy")
            self.wait_for(stream)

    def check_downloads(self, downloads: Counter[Timeline]) -> None:
        """Note a race if the host reads the results of copies that it has not waited for."""
        if downloads - self.host.known:
            self.races.add(_line())

    def read_on_host(self, tensor: Tensor) -> Tensor:
        self.check_downloads(vars(tensor.untyped_storage()).get("download", Counter()))
        return tensor

    def _one_thread(self, *_: Any) -> Any:
        """Return an executor whose tasks each begin when the one before has ended."""
        submit = partial(self._submit, thread=Timeline())
        return SimpleNamespace(submit=submit, shutdown=self.run_threads)

    def _submit(self, function: Any, *arguments: Any, thread: Timeline | None = None) -> Any:
        """Start a thread in simulated time now, and in real time when any thread is joined.

        So only one runs at a time, and finds the next step queued on the compute stream.
        """
        if self.graph and self.graph.host is self.host:
            raise CaptureError("no replay would repeat the work that a capture gives to a thread")
        host = Host("round")
        outcome = []
        work = [self.python_seconds]
        host.follow(self.host)
        thread = thread or Timeline()

        def in_thread() -> Any:
            with _Dispatch(self):
                return function(*arguments)

        def run() -> None:
            caller = self.host
            self.host = host
            host.follow(thread)
            with ThreadPoolExecutor(1) as pool:
                outcome.append(pool.submit(in_thread))
            thread.follow(host)
            self.host = caller

        def result() -> Any:
            self.run_threads()
            self.host.follow(host)
            self.pause(work.pop() if work else 0.0)
            return outcome[0].result()

        self._threads.append(run)
        return SimpleNamespace(result=result)

    def run_threads(self) -> None:
        """Let the threads that have been started run to their ends."""
        while self._threads and threading.current_thread() is threading.main_thread():
            self._threads.pop(0)()


class _Dispatch(TorchDispatchMode):
    """Turns each operation on the GPU into a kernel, a copy or a view."""

    def __init__(self, gpu: SimulatedGPU) -> None:
        super().__init__()
        self._gpu = gpu

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and the guard against it is slow

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if op is _DEVICE_OF:
            return args[0].fake_device
        gpu = self._gpu
        kwargs = dict(kwargs or {})
        if op.is_view and isinstance(args[0], FakeTensor):
            return self._on_meta(op, args, kwargs, args[0].fake_device)
        leaves = _leaves((*args, *kwargs.values()))
        inputs = _fakes(leaves)
        device = kwargs.get("device")
        if op is _ATEN._local_scalar_dense.default and inputs:
            return self._moved(args[0], torch.device("cpu"), args[0].dtype, False).item()
        if op is _ATEN._to_copy.default and device and (device.type == "cuda") != bool(inputs):
            return self._moved(args[0], device, kwargs.get("dtype"), kwargs.get("non_blocking"))
        if op is _ATEN.copy_.default and len(inputs) == 1:
            gpu.copy(args[1], args[0], any(args[2:]))
            return args[0]
        if not inputs and (device is None or device.type != "cuda"):
            return self._on_host(op, args, kwargs, leaves)
        result = self._on_device(op, args, kwargs, leaves)
        gpu.allocate(_leaves([result]))
        if "empty" not in op.__name__ and op.namespace == "aten":
            pairs = zip(op._schema.arguments, args, strict=False)
            written = [value for a, value in pairs if a.alias_info and a.alias_info.is_write]
            outputs = _fakes(_leaves((*written, result)))
            read = (args[2], result) if op is _ATEN.index_select.default else inputs
            gpu.launch(sum(t.nbytes for t in (*read, *outputs)), inputs, outputs)
        return result

    def _on_meta(self, op: Any, args: Any, kwargs: dict[str, Any], device: torch.device) -> Any:
        """Run an operation that has no devices to compare, without the slow ``FakeTensorMode``."""
        fake = partial(FakeTensor, self._gpu._fakes, device=device)
        with in_kernel_invocation_manager(self._gpu._fakes):
            result = op(*args, **kwargs)
        return fake(result) if isinstance(result, Tensor) else list(map(fake, result))

    def _on_device(self, op: Any, args: Any, kwargs: dict[str, Any], leaves: list[Any]) -> Any:
        """Let torch check an operation, and repeat its answer for arguments of the same layouts."""
        sizes = (len(each) if isinstance(each, list) else None for each in args)
        inputs = {id(t): place for place, t in enumerate(leaves) if isinstance(t, Tensor)}
        aliases = (inputs.get(id(leaf)) for leaf in leaves)  # x.add_(x) differs from x.add_(y)
        key = op, *kwargs, *sizes, *aliases, *map(layout_of, leaves)
        known = self._gpu.results.get(key)
        if known is None:
            with self._gpu._fakes:
                result = op(*args, **kwargs)
            if is_repeatable(op):
                outputs = [inputs.get(id(t), layout_of(t)) for t in _fakes(_leaves([result]))]
                self._gpu.results[key] = CachedResult(type(result), outputs)
            return result
        kind, outputs = known
        made = [leaves[each] if isinstance(each, int) else self._empty(*each) for each in outputs]
        if kind is FakeTensor:
            return made[0]
        return kind(made) if made else None

    def _empty(self, shape: Any, strides: Any, dtype: torch.dtype, device: torch.device) -> Tensor:
        meta = torch.empty_strided(shape, strides, dtype=dtype, device="meta")
        return FakeTensor(self._gpu._fakes, meta, device)

    def _on_host(self, op: Any, args: Any, kwargs: dict[str, Any], leaves: list[Any]) -> Any:
        for tensor in leaves:
            if isinstance(tensor, Tensor) and not op.is_view:
                self._gpu.read_on_host(tensor)
        is_pinned = kwargs.pop("pin_memory", False)
        result = op(*args, **kwargs)
        if is_pinned:
            check_capture(self._gpu, "pinning memory")
            vars(result.untyped_storage())["pinned"] = True
        return result

    def _moved(self, tensor: Tensor, device: torch.device, dtype: Any, non_blocking: Any) -> Tensor:
        options = {"dtype": dtype or tensor.dtype, "device": device}
        if device.type == "cuda":
            with self._gpu._fakes:
                target = torch.empty(tensor.shape, **options)
            self._gpu.allocate([target])
        else:  # torch pins the result of a non-blocking copy
            options["pin_memory"] = non_blocking
            target = self._on_host(torch.empty, [tensor.shape], options, [])
        self._gpu.copy(tensor, target, bool(non_blocking))
        return target


def _record_stream(tensor: Tensor, stream: Stream) -> None:
    storage, _ = _memory(tensor)
    if storage.made is not None:
        storage.made.recorded.add(stream)


def _invent_values(tensor: Tensor) -> None:
    """Fill in what a healthy training would read: tests hold, counts are 0, and numbers change."""
    if tensor.is_floating_point() and tensor.numel() < 1 << 16:
        tensor.uniform_(1, 2)
    else:
        tensor.fill_(tensor.dtype == torch.bool)


def _fakes(values: Iterable[Any]) -> list[Tensor]:
    return [value for value in values if isinstance(value, FakeTensor)]


def _leaves(values: Iterable[Any]) -> list[Any]:
    return [leaf for v in values for leaf in (v if isinstance(v, list | tuple) else [v])]


def _memory(tensor: Tensor) -> tuple[_Storage, range]:
    """Return a tensor's storage, and its bytes there from the first element to the last."""
    if "memory" not in vars(tensor):
        first = int(tensor.storage_offset())
        last = first + sum((n - 1) * s for n, s in zip(tensor.shape, tensor.stride(), strict=True))
        span = range(first * tensor.itemsize, (last + 1) * tensor.itemsize * bool(tensor.numel()))
        vars(tensor)["memory"] = vars(tensor.untyped_storage()).setdefault("own", _Storage()), span
    return vars(tensor)["memory"]


def _line() -> str:
    """Return the innermost line of the package on this thread's stack."""
    frame: Any = sys._getframe()
    while frame and not frame.f_code.co_filename.startswith(_PACKAGE):
        frame = frame.f_back
    return f"{basename(frame.f_code.co_filename)}:{frame.f_lineno}" if frame else "the script"
