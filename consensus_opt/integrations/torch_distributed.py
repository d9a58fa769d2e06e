"""torch.distributed as a transport: see :mod:`consensus_opt.backends.torch_distributed`."""

from consensus_opt.backends.torch_distributed import TorchTransport

__all__ = ["TorchTransport"]
