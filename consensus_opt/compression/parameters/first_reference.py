"""Gives all workers worker 0's values as their reference copy, in fp32 or in 8 bits."""

import math

import torch
from torch import Tensor

from consensus_opt.compression.parameters import codecs
from consensus_opt.transports.transport import Transport

_ROUNDED = "int8"


def broadcast_reference(transport: Transport, values: Tensor, is_rounded: bool) -> None:
    """Overwrite whole blocks of finite values, shape ``batch + (k,)``, with those of worker 0.

    If it ``is_rounded``, worker 0 too takes what it has sent. Zeros stay exact, and later rounds
    send the rounding error, as they send all else by which the parameters differ from the copy.
    """
    blocks = max(1, transport.bucket_bytes // (values.itemsize * codecs.BLOCK))
    sent = 0
    for bucket in torch.split(values, blocks * codecs.BLOCK, -1):
        message = codecs.encode(bucket, _ROUNDED) if is_rounded else bucket
        transport.broadcast(message)
        sent += message.nbytes
        if is_rounded:
            bucket.copy_(codecs.decode(message, _ROUNDED))
    ranks = math.prod(level.size for level in transport.levels())
    transport.bytes_sent += sent * (transport.size - 1) // ranks
