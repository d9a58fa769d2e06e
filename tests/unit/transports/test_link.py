"""What the probe of a link makes of given times."""

from itertools import count, product
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from consensus_opt.transports.link import Link, Probe


def measured(late_transfer: int, delay: float) -> Link:
    """The link carries 300 MB/s, and its round trip takes 0.4 ms."""
    numbers = count()

    def seconds(_: Probe, size: int) -> float:
        return 0.0004 + size / 3e8 + delay * (next(numbers) == late_transfer)

    across: Any = SimpleNamespace(announces_receives=True)
    with mock.patch.object(Probe, "_seconds", seconds):
        return Probe(across, mock.Mock(), list, 1, torch.device("cpu")).measure()


def test_one_late_transfer_does_not_pass_for_a_slow_link() -> None:
    for case in product(range(12), (0.011, 0.03, 0.05, 1.0)):
        assert measured(*case) == pytest.approx((3e8, 0.0002), rel=0.01), case
