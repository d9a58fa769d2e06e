"""How a streamed round reads one part, and adds its differences from the average to it."""

from collections.abc import Iterator
from itertools import chain, groupby

import torch
from torch import Tensor

from consensus_opt.compression.parameters import Compressor, ModelCompressor
from consensus_opt.rounds.write_back import Staging, WriteBack
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.transport import Pending, Transport


class AddDifference(WriteBack):
    """Sends one part, and computes ``x <- x + pull (average - sent)`` there."""

    in_background = adds_differences = True

    def stage(self, staging: Staging) -> None:
        assert isinstance(staging.compressor, Compressor)
        self._part = staging.part
        multiple = staging.multiple or 1
        self._pull = staging.part.pull * staging.strength
        buckets = staging.part.of(self.parameters).views
        self._values = self.scratch.flat("values", buckets, staging.compressor.dtype, multiple)
        self._differences = self._values
        if staging.compressor.dtype is None:  # a compressor with a dtype of its own works in place
            self._differences = self.scratch.flat("differences", buckets, None, multiple)
        if staging.multiple:
            self.flat = list(zip(self._values.buffers, self._differences.buffers, strict=True))
        pairs = zip(buckets, self._values.views, strict=True)
        for _, matching in groupby(pairs, lambda pair: (pair[0][0].device, pair[0][0].dtype)):
            sources, places = zip(*((v, _split_like(v, flat)) for v, flat in matching), strict=True)
            torch._foreach_copy_(list(chain(*places)), list(chain(*sources)))

    def read(self, bucket: int) -> tuple[Tensor, Tensor]:
        return self._values.views[bucket], self._differences.views[bucket]

    def write(self, bucket: int, result: Tensor) -> None:
        """Leave the result where it is."""

    def tensors(self) -> list[Tensor]:
        return self._values.buffers + self._differences.buffers

    def gather_in_node(self, transport: Transport) -> None:
        """Let a closed gate clear this rank's shard: all ranks then add the same differences."""
        if not self.flat:  # the round's thread has gathered them
            self.share_gate(transport.levels()[:-1])
        elif self.gate is not None:
            for values, differences in self.flat:
                transport.share(values, differences)[2].mul_(self.gate.to(values.device))
            self.gate = None
        super().gather_in_node(transport)

    def copy_mean(self, parameters: Buckets, out: Buckets) -> None:
        """Add the differences to what was sent; the workers' sums differ by a rounding error."""
        own = self._part.of(parameters).views
        buckets = zip(own, self._part.of(out).views, self._differences.views, strict=True)
        for views, means, difference in buckets:
            sent = torch.cat(views, -1).to(difference.dtype).to(views[0].dtype)
            torch._foreach_copy_(means, _split_like(views, sent.add_(difference)))

    def _update(self, parameters: Buckets) -> None:
        if self.gate is not None:
            for buffer in self._differences.buffers:
                buffer.mul_(self.gate.to(buffer.device))
        buckets = self._part.of(parameters).views
        for views, difference in zip(buckets, self._differences.views, strict=True):
            differences = _split_like(views, difference.to(views[0].dtype))
            torch._foreach_add_(views, differences, alpha=self._pull)


class AddDecoded(WriteBack):
    """The same without a copy: a compressor of the whole model reads and adds in place."""

    in_background = adds_differences = True

    def stage(self, staging: Staging) -> None:
        assert isinstance(staging.compressor, ModelCompressor)
        self._compressor = staging.compressor
        self._compressor.rounds_new_reference = staging.spares_link
        self._strength = staging.strength
        self._tensors = self._compressor.encode(
            staging.transport, self.parameters, staging.part, staging.mixing
        )

    def transfer(self) -> Iterator[Pending]:
        return self._compressor.exchange()

    def tensors(self) -> list[Tensor]:
        return self._tensors

    def gather_in_node(self, transport: Transport) -> None:
        self.gate = self._compressor.gather_with_gate(transport, self.parameters, self.gate)

    def _update(self, parameters: Buckets) -> None:
        self._compressor.apply(parameters, self._strength, self.gate)


def _split_like(views: list[Tensor], bucket: Tensor) -> tuple[Tensor, ...]:
    return torch.split(bucket, [view.shape[-1] for view in views], dim=-1)
