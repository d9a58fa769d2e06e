"""The time to the baseline's loss on a cluster: steps to that loss, times the seconds of a step.

The baseline is what the user runs today, an all-reduce of gradients in every step. Tests compare
the steps with those on the simulated GPU and of whole jobs on CPUs (benchmarks/README.md).
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass

from consensus_opt._auto import prices
from consensus_opt._auto.option import Option
from consensus_opt.methods import tuning
from consensus_opt.methods._auto import MAX_GAP
from consensus_opt.quantized._codec import BLOCK, row_bytes
from consensus_opt.quantized._columns import SHIFT_BITS
from consensus_opt.quantized._layout import BUCKET_VALUES, bucket_values
from consensus_opt.quantized._partition import header_rows
from consensus_opt.transports.compressors._matrices import MAX_SHARE

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
SLOWEST_LINK = 48
"""Of those that were measured; a link is the steps that an all-reduce takes between two nodes."""
BYTES = 1.06 / 8
"""Of a parameter in an exchange: its sign, and its share of a scale."""
SMALL = 0.25
"""Shares vary in a run: a larger mean counts as a mix of this share and of the whole model."""
SEARCHED, PACKED = 12, {False: 26, True: 5}
"""Bytes moved for a parameter: in each step, and for each bit sent, by whether on a CPU."""
FACTORED = {False: 133, True: 25}
"""The same for a low-rank round, by whether it runs on a CPU, whose cache holds each matrix."""
MULTIPLIED = 400
"""On a CPU its products take as long as so many more bytes, times the share that it sends."""
LONGEST_ROUND_TRIP = 8
"""In steps. Longer rounds are not advised."""
LEAST_SHARE = 1 / 64
"""Control never sends less."""
LEAST_SIGNS = 0.5
"""The least share of a budget for signs. With a quarter, the GPT's loss nears the default gap."""
MEMORY_SPEED, HOST_COPY_SPEED = 1.5e12, 12e9
"""Bytes/s of a kernel, and of a copy between the host and the GPU, as on an A100."""
CPU_SPEED = 5e9
"""Bytes/s of the C kernels on one core, from profiles of ResNet-50 on an AMD EPYC."""
HOST = 0.005
"""Seconds in which the host sends a round's header, reads the answers and applies the round.

A rank that computes on its CPU pays them in each step."""
HOROVOD_CYCLE, HOROVOD_CROSSINGS = 0.001, 3
"""An operation waits for a cycle: its seconds, and its latencies for each node (a ring)."""
WINDOW, FIRST_WINDOW = 3e6, 14_480
"""Bytes that a TCP flow sends in a round trip: at most, with Linux's default buffer of 4 MB; and
at first, after a long pause."""
LONG = 0.0005
"""The latency from which a link is taken for TCP; a shorter one may be RDMA, without a window."""
HIDDEN = 0.5
"""Fraction of a step during which the baseline's all-reduce overlaps with the backward pass."""
LAST_BUCKET = 1 / 12
"""Fraction of that all-reduce that starts after the backward pass, and never overlaps."""
QUANTIZED = "quantized_gradients()"
QUANTIZED_BYTES = row_bytes(4) / BLOCK
"""Of a gradient's value in 4 bits, with its share of a block's scale, but without column scales."""
ENCODED, DECODED = 14, 5
"""Bytes of GPU memory moved for a value: by the rank that sends it, and by each that holds it."""
SHARED_CORE = 20
"""On a CPU, the threads that send a value delay the backward pass like so many more bytes, unless
it has to wait for the link anyway. From whole jobs near link 3, and of DDP near link 0.5."""
COPIED = 16
"""Bytes moved for an fp32 value that is copied into its bucket and back."""
HALF_DUPLEX = 1.5
"""Over a single TCP flow, Open MPI sends half of an all-reduce in one direction at a time."""


def all_reduce_seconds(n: int, size: float, bandwidth: float, latency: float) -> float:
    """Return the seconds of a ring all-reduce of ``size`` bytes over n workers.

    The bandwidth is that of a worker's link in each direction, in bytes/s; the latency in seconds.
    """
    return 2 * (n - 1) * (latency + size / n / bandwidth)


@dataclass(frozen=True)
class Cluster:
    """Nodes with ``gpus`` ranks each; a node's bandwidth in bytes/s, its latency in seconds.

    Under every engine a node is one worker. What happens inside it is part of a step on one node.

    Attributes:
        flow: The bytes/s of one TCP flow; by default what Linux's buffers allow at this latency.
        slow_start: The seconds that a message which fills the link loses after a step of silence.
        is_sharded: Whether the ranks of a node shard the model, as with FSDP or ZeRO.
        through_horovod: Whether Horovod's own transport carries the rounds, in place of gloo.
        is_elastic: Whether nodes may join and leave during the training.
        offloads: Whether FSDP or DeepSpeed keeps the optimizer in host memory.
        on_cpus: Whether each rank computes and compresses on a CPU core, in place of a GPU.
    """

    nodes: int
    gpus: int
    bandwidth: float
    latency: float
    engine: str = "torch"
    flow: float | None = None
    slow_start: float = 0.0
    is_sharded: bool = False
    through_horovod: bool = False
    is_elastic: bool = False
    offloads: bool = False
    on_cpus: bool = False

    @property
    def shards(self) -> int:
        """The number of ranks among which a model is divided."""
        return self.gpus if self.is_sharded else 1

    @property
    def backend(self) -> str:
        """What carries one-bit rounds: "nccl", or through host memory "gloo", "horovod", "mpi"."""
        if self.engine == "mpi" or self.through_horovod:
            return self.engine
        needs_gloo = self.on_cpus or self.engine == "horovod"
        return "gloo" if needs_gloo or (self.shards > 1 and self.nodes > 2) else "nccl"

    @property
    def kernel_speed(self) -> float:
        """The bytes/s that a rank's kernels move."""
        return CPU_SPEED if self.on_cpus else MEMORY_SPEED

    @property
    def uses_nccl(self) -> bool:
        """Whether rounds go over NCCL."""
        return self.backend == "nccl"

    @property
    def baseline_name(self) -> str:
        """What the user runs today."""
        return "HSDP" if self.is_sharded and self.engine == "torch" else BASELINES[self.engine]

    @property
    def has_fp16(self) -> bool:
        """Whether gradients can be sent in fp16; MPI has no standard sum in half precision."""
        return self.engine != "mpi"

    @property
    def cycle(self) -> float:
        """The seconds in which Horovod's ranks agree on an operation; 0 under other engines."""
        crossings = HOROVOD_CROSSINGS * self.nodes
        return (HOROVOD_CYCLE + crossings * self.latency) * (self.engine == "horovod")

    @property
    def host_message(self) -> float:
        """The seconds of a message between hosts, beside its bytes: it takes a round trip."""
        return self.cycle * (self.backend == "horovod") + 2 * self.latency

    @property
    def flows(self) -> int:
        """The TCP flows of a node in an exchange: one from each rank to each other node."""
        return self.gpus * (self.nodes - 1)

    def rate(self, flows: int) -> float:
        """Return the bytes/s that so many flows of a node carry together."""
        by_window = WINDOW / (2 * self.latency) if self.latency >= LONG else math.inf
        return min(self.bandwidth, flows * (self.flow or by_window))

    def ramp(self, params: float) -> float:
        """Return the most seconds that slow start adds to an exchange: the window doubles."""
        size = BYTES * params / self.gpus / (1 if self.nodes == 2 else self.nodes)
        return 2 * self.latency * math.log2(1 + size / FIRST_WINDOW)

    def all_reduce(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of ``size`` bytes, with a flow for each rank."""
        return all_reduce_seconds(self.nodes, size, self.rate(self.gpus), self.latency)

    def link(self, params: int, step: float) -> float:
        """Return the steps that an all-reduce of fp32 gradients takes between two nodes."""
        return 4 * params / self.bandwidth / step

    def transfer(self, params: float) -> float:
        """Return the seconds for which an exchange of so many parameters occupies the link."""
        return all_reduce_seconds(self.nodes, BYTES * params, self.rate(self.flows), 0.0)

    def exchange(self, params: float) -> float:
        """Return the seconds from the launch of that exchange until the host has applied it."""
        phases = 1 if self.nodes == 2 else 2  # to the owners of the shards, and back
        header = self.host_message + HOST
        if self.uses_nccl:  # the GPU waits for the payload while the host handles the header
            return max(header, self.transfer(params) + phases * self.latency)
        payload = self.transfer(params) + phases * self.host_message
        return payload + (HOST if self.backend == "gloo" else header)  # gloo sends both at once

    def lost_to_pause(self, params: float) -> float:
        """Return the seconds that an exchange takes longer after a step of silence."""
        return min(self.slow_start, self.ramp(params))

    def overlapped(self, params: float, step: float, is_delayed: bool = True) -> float:
        """Return the seconds of a step beside an exchange; a late one leaves the next no pause.

        The last message of a round that ``is_delayed`` may overlap with the next round. Only gloo
        makes use of that: NCCL and Horovod send one round after the other, and MPI moves a message
        only while the next round is waited for.
        """
        seconds = self.exchange(params)
        if is_delayed and self.backend == "gloo":
            seconds = max(seconds - self.host_message, self.host_message + HOST)
        return (max(step, seconds + self.lost_to_pause(params)) + max(step, seconds)) / 2

    def step(self, params: int, step: float, price: prices.Price) -> float:
        """Return the mean seconds of our steps, which compute for ``step``."""
        whole = max(0.0, (price.share - SMALL) / (1 - SMALL))
        behind = (1 - whole) * self.overlapped(min(price.share, SMALL) * params, step)
        behind += whole * self.overlapped(params, step, is_delayed=False)
        sent = price.bits * params
        blocking = step + self.exchange(sent) + self.lost_to_pause(sent)
        kernels = self.sign_kernels(params, price.load)
        return (1 - price.waits) * behind + price.waits * blocking + kernels

    def sign_kernels(self, params: int, bits: float) -> float:
        """Return the seconds of the kernels in a step that sends so many bits per parameter."""
        moved = (SEARCHED + PACKED[self.on_cpus] * bits) * params / self.shards
        return moved / self.kernel_speed + HOST * self.on_cpus

    def hidden_share(self, params: int, step: float, round_trip: int = 1) -> float:
        """Return the share of all signs that ``max_bytes="link"`` allows in a step, up to 1."""
        seconds = tuning.LINK_FILL * step - self.exchange(0) / round_trip
        transfer = self.transfer(params)
        return min(1.0, seconds / transfer) if transfer else 1.0

    def low_rank_step(self, params: int, step: float, share: float, round_trip: int) -> float:
        """Return the mean seconds of a step, of which so many share one low-rank round."""
        sent = min(1.0, round_trip * share) * params
        behind = self.overlapped(sent, round_trip * step, is_delayed=False)
        moved = FACTORED[self.on_cpus] + self.on_cpus * MULTIPLIED * sent / params
        kernels = moved * params / self.shards / self.kernel_speed
        return (behind + kernels + HOST * self.on_cpus) / round_trip

    def baseline(self, size: float, step: float) -> float:
        """Return the seconds of a step that all-reduces gradients of ``size`` bytes."""
        sending = self.all_reduce(size) + self.cycle
        if self.engine == "mpi":  # it blocks, in host memory
            if self.flows == 1:
                sending *= HALF_DUPLEX
            return step + sending + 2 * size / HOST_COPY_SPEED
        if self.engine == "deepspeed":  # by default, it does not overlap
            return step + sending
        return self._beside_backward(sending, size / 4, step)

    def _beside_backward(self, sending: float, values: float, step: float) -> float:
        """Return the seconds of a step whose backward pass overlaps with so long a transfer."""
        delayed = SHARED_CORE * values / CPU_SPEED if self.on_cpus else 0.0
        return step + max(LAST_BUCKET * sending, sending - HIDDEN * step, delayed)

    def quantized_bytes(self, params: int, bits: int = 4) -> float:
        """Return the size of a node's quantized gradients, with their column scales.

        Those depend on the model's shapes. We count them for a transformer of this size that has
        a layer for every 64 of its width, as GPT-2 has.
        """
        layers = max(1, round((params / 12 / 64**2) ** (1 / 3)))
        width = 64 * layers
        owners = self.nodes if self.nodes > 2 else 1
        runs = owners * self.gpus // self.shards
        values = 0
        shifts = 0
        for outputs, inputs in (3, 1), (1, 1), (4, 1), (1, 4):  # a layer's matrices, in widths
            columns = inputs * width
            size = max(2, outputs * width // self.shards) * columns
            values += size
            shifts += BLOCK * header_rows(size, columns, runs)
        per_value = QUANTIZED_BYTES * row_bytes(bits) / row_bytes(4)
        return params * per_value * (1 + SHIFT_BITS / bits * shifts / values)

    def quantized(self, params: int, step: float, bits: int = 4) -> float:
        """Return the seconds of a step that exchanges quantized gradients, bucket by bucket."""
        stages = 1 if self.nodes == 2 else 2  # to the owners of the slices, and back
        as_signs = self.quantized_bytes(params, bits) / BYTES  # so many signs have the same bytes
        sending = self.transfer(as_signs) + self.lost_to_pause(as_signs)
        if self.engine in ("torch", "deepspeed"):  # NCCL sends one message after the other
            values = math.ceil(params / self.shards)
            buckets = math.ceil(values / BUCKET_VALUES)
            if self.is_sharded or self.engine == "deepspeed":  # we make the buckets, and not DDP
                buckets = max(buckets, values // bucket_values(values))
            sending += (buckets - 1) * stages * self.latency
            after = stages * self.latency
        else:  # the buckets' latencies overlap; then the GPU waits while the ranks negotiate
            after = HOST + (stages + 1) * self.host_message
        return self._beside_backward(sending, params, step) + self.quantizer(params) + after

    def quantizer(self, params: int) -> float:
        """Return the seconds of the kernels that encode and decode a step's gradients."""
        return (ENCODED / self.gpus + DECODED / self.shards) * params / self.kernel_speed

    def copies(self, params: int) -> float:
        """Return the seconds for copying the gradients into buckets and back.

        They matter only on a CPU. A node of several ranks makes them without a network too.
        """
        return COPIED * params / CPU_SPEED if self.on_cpus and self.gpus == 1 else 0.0

    def bare_step(self, params: int, measured: float, is_quantized: bool) -> float:
        """Return a step without a network, given what a step of identical workers has computed.

        A CPU also spends that time on its gradients' exchange. At most half of it is deducted.
        """
        quantizer = self.quantizer(params) if is_quantized and self.on_cpus else 0.0
        return max(measured - self.copies(params) - quantizer, measured / 2)


def estimate(
    cluster: Cluster, params: int, step: float, kind: str = "Adam", max_gap: float = MAX_GAP
) -> list[Option]:
    """Estimate each option, the simplest first; ``step`` is the seconds of a step on one node.

    Low-rank messages get the least budget with which they keep ``max_gap``.
    """
    baseline = cluster.baseline_name
    # ZeRO also all-gathers the new parameters, which takes half as long as their all-reduce.
    uses_zero = cluster.is_sharded and cluster.engine == "deepspeed"
    gathered = 2 * params if uses_zero else 0
    copies = cluster.copies(params)
    found = [Option(baseline, cluster.baseline(4 * params + gathered, step) + copies, 1)]
    if cluster.has_fp16:
        seconds = cluster.baseline(2 * params + gathered, step) + copies
        found.append(Option(f"{baseline}, fp16 gradients", seconds, 1))
    found.append(Option(QUANTIZED, cluster.quantized(params, step) + copies, 1))
    by_tolerance = prices.PRICES[kind][prices.measured_as(cluster.nodes)]
    is_pair = cluster.nodes == 2
    overlapping = _without_blocking(cluster, params, step, kind)
    if is_pair and prices.LEAD * overlapping.seconds < cluster.step(params, step, by_tolerance[1]):
        found.append(overlapping)
    for tolerance, price in by_tolerance.items():
        arguments = {} if tolerance == 1 else {"tolerance": tolerance}
        option = _streaming(cluster.step(params, step, price), price, tolerance, arguments)
        is_risky = option.is_loose and kind != "Adam"
        found.append(option._replace(risk=prices.LOOSE_GAP) if is_risky else option)
    has_low_rank = kind == "Adam" or (kind == "SGD" and is_pair)  # no other was measured
    if has_low_rank and cluster.exchange(params) > step:  # no step hides all signs
        trips = range(1, LONGEST_ROUND_TRIP + 1)
        options = filter(None, (_low_rank(cluster, params, step, each, max_gap) for each in trips))
        found += sorted(options, key=lambda option: option.time)[:1]
    return found


def _without_blocking(cluster: Cluster, params: int, step: float, kind: str) -> Option:
    """Return the option of two workers in which every round overlaps with a step.

    If a step does not hide all signs, Adam gets a budget. It then still sends more than with the
    largest tolerance, whose price counts.
    """
    by_tolerance = prices.PRICES[kind][2]
    price = prices.without_blocking(by_tolerance[1])
    hidden = cluster.hidden_share(params, step)
    if kind != "Adam" or hidden >= 1:
        return _streaming(cluster.step(params, step, price), price, 1, {"max_exchanges": 0})
    share = max(hidden, LEAST_SIGNS)
    seconds = cluster.overlapped(share * params, step) + cluster.sign_kernels(params, share)
    arguments: dict[str, str | float] = {
        "max_exchanges": 0,
        "max_bytes": "link",
        "min_share": LEAST_SIGNS,
    }
    option = _streaming(seconds, by_tolerance[max(by_tolerance)], 1, arguments)
    return option._replace(budget=round(share * BYTES * params))


def _low_rank(
    cluster: Cluster, params: int, step: float, round_trip: int, max_gap: float
) -> Option | None:
    """Return None if such rounds cannot keep the gap, or would be sent as signs."""
    needed = prices.low_rank_share(params, cluster.nodes)
    gap = max_gap - prices.GAP_OF_A_LATE_STEP * (round_trip - 1)
    if gap <= 0 or needed > MAX_SHARE:
        return None
    least = float(f"{max(LEAST_SHARE, needed * MAX_GAP / gap):.3g}")
    share = max(least, cluster.hidden_share(params, step, round_trip))
    if share * round_trip > 1:
        return None
    price = prices.of_low_rank(params, cluster.nodes, share, round_trip)
    price = price._replace(gap=min(price.gap, max_gap))  # the share is rounded
    arguments: dict[str, str | float] = {
        "compress": "low_rank",
        "max_bytes": "link",
        "min_share": least,
    }
    if round_trip > 1:
        arguments["round_trip"] = round_trip
    seconds = cluster.low_rank_step(params, step, share, round_trip)
    budget = share * BYTES * params * 2 * (cluster.nodes - 1) / cluster.nodes
    return _streaming(seconds, price, 1, arguments)._replace(budget=round(budget))


def _streaming(
    seconds: float, price: prices.Price, tolerance: float, arguments: Mapping[str, str | float]
) -> Option:
    given = ", ".join(f"{name}={json.dumps(value)}" for name, value in arguments.items())
    name = f"controlled_streaming({given})"
    return Option(name, seconds, price.steps, tolerance, price.gap, price.points, arguments)


def choose(found: list[Option], kind: str = "Adam", max_gap: float = MAX_GAP) -> Option:
    """Return the simplest option within ``max_gap`` that is nearly as fast as the fastest.

    Accuracy comes first: an option that lets the workers drift apart needs a lead. A tolerance
    below 1 is taken where it lowers the loss and takes no more time than the default. With SGD, one
    above 1 can cost several points, whatever its price says.
    """
    found = [option for option in found if option.counted_gap <= max_gap]
    if kind == "SGD" and max_gap <= MAX_GAP:
        found = [option for option in found if (option.tolerance or 1) <= 1]
    identical = [option for option in found if option.tolerance is None]
    bound = prices.LEAD * min(option.counted_time for option in found)
    if any(option.time <= bound for option in identical):
        found = identical
    else:
        found = [option for option in found if option.tolerance is not None]
    fastest = min(option.time for option in found)
    best = next(option for option in found if fastest >= prices.WORTH_IT * option.time)
    closer = (each for each in found if each.gap < best.gap and each.time <= best.time)
    return next(closer, best)
