"""Gives ``auto()`` a link and the times that follow from it, so that no clock decides a test."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import groupby
from typing import Any
from unittest import mock

from consensus_opt import RoundRecord
from consensus_opt.gradient_sync.auto.exchange import AutoExchange
from consensus_opt.transports.link import Link
from consensus_opt.worker.step_timer import Lap

TOUR = ["auto", "exact", "4 bits", "low rank", "exact"]
TOUR_PASSES = 125


def falls_twice_and_rises(passes: int) -> float:
    """Return the link of a pass, on which a job goes through the ``TOUR``."""
    return 0.1 if passes < 8 else 3 if passes < 14 else 40 if passes < 50 else 0.1


@contextmanager
def given_link(link: Callable[[int], float], busy: float = 1, in_step: float = 1) -> Iterator[None]:
    """This rank computes for ``busy`` seconds of each pass, and the slowest for ``in_step``.

    The probe sends its messages as always, and only its result is replaced.
    """
    choose, probe = AutoExchange._choose, AutoExchange._probe

    def choose_by_given_times(exchange: Any, chooser: Any) -> None:
        number = exchange._ended + 1
        share = 1 / 30 if exchange.looks_ahead else 1 if exchange.is_exact else 1 / 7.5
        seconds = in_step + max(0.0, share * link(number) - 2 / 3)
        laps = [Lap(number, 1, seconds, seconds - busy)] * (number > 1)
        with mock.patch.object(exchange._stopwatch, "take", return_value=laps):
            choose(exchange, chooser)

    def given_probe(exchange: Any) -> Any:
        conditions, _ = found = probe(exchange)
        bandwidth = conditions.sent(conditions.itemsize) / link(exchange._ended)
        return found._replace(conditions=conditions._replace(link=Link(bandwidth)), seconds=0.1)

    with mock.patch.multiple(AutoExchange, _choose=choose_by_given_times, _probe=given_probe):
        yield


def methods_of(records: list[RoundRecord]) -> list[str]:
    """Return the methods that the records name, one after the other."""

    def name(record: RoundRecord) -> str:
        if record.method == "quantized_gradients":
            return "exact" if record.bits == 32 else "4 bits"
        return "low rank" if record.method == "low_rank_gradients" else str(record.method)

    return [each for each, _ in groupby(map(name, records))]
