"""``verify`` with a planted fault: ``-m tests.distributed.verify.planted FAULT [OPTIONS]``."""

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch

from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.cli import main
from consensus_opt.compression.gradients.cpu_codec import CpuCodec
from consensus_opt.compression.gradients.self_check import has_kernels
from consensus_opt.compression.parameters.operations import Operations
from consensus_opt.gradient_sync.ddp import BucketHook
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.residuals import Residuals
from consensus_opt.optimizer.grad_scaler import ScaledStep
from consensus_opt.patching import wrap
from consensus_opt.prefix.local_steps.common_model import CommonModel
from consensus_opt.rounds import plan
from consensus_opt.transports.transport import Then

IS_RANK_1 = os.environ.get("RANK") == "1"


def after(owner: Any, name: str, damage: Callable[..., object]) -> None:
    """Call ``damage`` with a method's arguments, whenever that method has returned."""

    def call(original: Callable[..., Any], *arguments: Any) -> Any:
        result = original(*arguments)
        damage(*arguments[1:])
        return result

    wrap(owner, name, call)


def wrong_kernel() -> None:
    if IS_RANK_1:
        after(CpuCodec, "encode", lambda flat, residual, *_: residual.mul_(0.5))


def overwritten_buffer() -> None:
    """On all ranks, a bucket's first value is overwritten before the exchange has read it."""
    earlier = torch.zeros(1)

    def start(original: Callable[..., Any], exchange: Exchange, flat: Any, *more: Any) -> Any:
        own = flat[:1].clone()
        flat[:1] = earlier
        earlier.copy_(own)
        return original(exchange, flat, *more)

    wrap(Exchange, "start", start)


def other_decoding() -> None:
    """One rank decodes one value of each bucket with another last bit, after its self-check."""
    if IS_RANK_1 and has_kernels(torch.device("cpu")):
        after(CpuCodec, "decode", lambda _, flat: flat[:1].view(torch.uint8)[0].bitwise_xor_(1))


def lost_residuals() -> None:
    wrap(Residuals, "of_bucket", lambda original, *arguments: original(*arguments).zero_())


def wrong_gossip() -> None:
    def start(original: Callable[..., Any], *arguments: Any) -> Any:
        out = arguments[-1]
        return Then(original(*arguments), lambda: out[-1:].add_(0.001))

    if IS_RANK_1:
        wrap(TorchTransport, "start_exchange", start)


def wrong_formulas() -> None:
    """A real job and its simulation share these faults."""

    def strengths(original: Callable[..., Any], *arguments: Any) -> tuple[float, float]:
        pull, push = original(*arguments)
        return pull, 0.8 * push

    wrap(plan, "_strengths", strengths)
    wrap(Operations, "keep", lambda *_: None)


def no_common_model() -> None:
    wrap(CommonModel, "update", lambda *_: None)


def kept_loss_scale() -> None:
    wrap(ScaledStep, "_unscale", lambda *_: None)


def death() -> None:
    if IS_RANK_1:
        wrap(BucketHook, "average", lambda *_: os.kill(os.getpid(), signal.SIGKILL))


def hang() -> None:
    if IS_RANK_1:
        wrap(BucketHook, "average", lambda *_: threading.Event().wait())


def lone_error() -> None:
    if IS_RANK_1:
        wrap(BucketHook, "average", lambda *_: 1 / 0)


def common_error() -> None:
    wrap(TorchTransport, "start_exchange", lambda *_: 1 / 0)


if __name__ == "__main__":
    fault, *options = sys.argv[1:]
    socket.gethostname = lambda: f"node{os.environ['RANK']}"
    globals()[fault]()
    sys.exit(main(["verify", *options]))
