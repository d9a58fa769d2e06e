"""What the patches of ``consensus-opt run`` share: options, a check of the ranks, and notices."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from itertools import groupby
from typing import Any, NamedTuple

import torch.distributed as dist

from consensus_opt.backends import launcher, process_groups
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.stores import machine
from consensus_opt.errors import PeerError
from consensus_opt.methods import Method
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.quantized._hook import compare_options

LACKS_COMMAND = (
    "did not start with consensus-opt run; write it on every node, or after mpirun and srun, and "
    "install the package at the same path on all nodes"
)
_NOTICE_SECONDS = 60
"""After this time at the latest, a rank says for which ranks it is waiting."""
_POLL_SECONDS = 0.2


@dataclass(frozen=True)
class Options:
    """The options of ``consensus-opt run``.

    Attributes:
        text: All options as the command passes them on, such as ``"bits=4,replica-size=auto"``.
        bits: The bits per value of a gradient.
        replica_size: The number of ranks per worker, or None to derive it from the nodes.
        check_identical: Whether the workers compare checksums of their parameters.
    """

    text: str
    bits: int
    replica_size: int | None
    check_identical: bool

    @classmethod
    def parse(cls, text: str) -> Options:
        """Read the text that ``cli/_run.py`` has put into the environment."""
        values = dict(option.split("=", 1) for option in text.split(","))
        size = values["replica-size"]
        checks = values.get("check-identical") != "no"
        return cls(text, int(values["bits"]), None if size == "auto" else int(size), checks)

    def method(self) -> Method:
        """Return the method that these options ask for."""
        return quantized_gradients(self.bits, check_identical=self.check_identical)


class _Description(NamedTuple):
    """What a rank tells the other ranks about itself."""

    options: str
    machine: str
    local_size: int


class Place(NamedTuple):
    """The rank of this process, and the number of ranks in its job."""

    rank: int
    size: int


class Job:
    """One process's view of a job that ``consensus-opt run`` has started.

    Attributes:
        options: The options of the command.
        is_handled: Whether a patch has taken over the gradients, or has said why it does not.
        has_unreported_subgroup: Whether the script averages some gradients over a part of the
            ranks. These stay in full precision, which the next optimizer step reports.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.is_handled = False
        self.has_unreported_subgroup = False

    def report_unquantized(self, reason: str) -> None:
        """Tell the user why gradients stay in full precision."""
        self.is_handled = True
        say_on_rank_0(f"Nothing is quantized {reason}.")

    def describe_rank(self) -> str:
        """Return this rank's options and its node, in JSON."""
        local_size = launcher.local_size() or 1
        return json.dumps(_Description(self.options.text, machine(), local_size))

    def announce_rank(self) -> Any:
        """Write this rank's description to torch.distributed's store, and return that store.

        A collective call cannot do this: on a rank that was started without the command, it would
        be matched with one of the script's own calls.
        """
        with process_groups.fresh_store() as store:
            # Unlike set(), compare_set() returns only when the store has the value.
            store.compare_set(_key(dist.get_rank()), "", self.describe_rank())
            return store

    def agree_on_replica_size(self, have_met: bool) -> ReplicaSize:
        """Wait for all ranks in the store, compare their options, and return the replica size.

        Args:
            have_met: Whether the ranks have completed a collective call since they announced
                themselves. A rank that is missing then cannot just be slow, so nobody waits for it.

        Raises:
            PeerError: If a rank has not announced itself.
            RankMismatchError: If the ranks have different options.
        """
        store = self.announce_rank()
        keys = [_key(rank) for rank in range(dist.get_world_size())]
        _wait_for_ranks(store, keys, have_met)
        descriptions = [store.get(key) for key in keys]
        return self.replica_size(descriptions)

    def replica_size(self, descriptions: Iterable[str | bytes]) -> ReplicaSize:
        """Check that all ranks have described the same options, and return the replica size.

        By default a worker is a node, according to the launcher or else to the ranks' hosts. On a
        single node each rank is a worker, because there would otherwise be nothing to quantize.
        """
        ranks = [_Description(*json.loads(each)) for each in descriptions]
        compare_options({rank: each.options for rank, each in enumerate(ranks)})
        if self.options.replica_size is not None:
            return self.options.replica_size
        local_sizes = {each.local_size for each in ranks}
        if len(local_sizes) == 1 and 1 < ranks[0].local_size < len(ranks):
            return "node"
        # Workers are equal blocks of consecutive ranks, and none of them may span two hosts.
        machines = [each.machine for each in ranks]
        block_sizes = [len(list(block)) for _, block in groupby(machines)]
        size = math.gcd(*block_sizes)
        return size if size < len(ranks) else 1


def _key(rank: int) -> str:
    return f"run/{rank}"


def _wait_for_ranks(store: Any, keys: list[str], have_met: bool) -> None:
    """Wait for each rank's key. Name the missing ranks first in a notice, then in an error."""
    begun = time.monotonic()
    timeout = process_groups.job_timeout()
    while not store.check(keys):
        waited = math.inf if have_met else time.monotonic() - begun
        if waited > min(_NOTICE_SECONDS, timeout / 2):
            absent = tuple(rank for rank, key in enumerate(keys) if not store.check([key]))
            names = ", ".join(map(str, absent))
            if absent and waited > timeout:
                raise PeerError(f"rank {names} {LACKS_COMMAND}", absent)
            _say(
                f"Rank {dist.get_rank()} waits for rank {names}, which is slow or {LACKS_COMMAND}."
            )
        time.sleep(_POLL_SECONDS)


def place() -> Place:
    """Return this process's place according to a running backend, or else to the launcher."""
    launch = launcher.place()
    of_backends = list(launcher.running_backends().values())
    if of_backends:
        return Place(*of_backends[0])
    if launch is not None:
        return Place(launch.rank, launch.size)
    return Place(rank=0, size=1)


def say_on_rank_0(text: str) -> None:
    """Print a notice once for the whole job."""
    if place().rank == 0:
        _say(text)


@cache
def _say(text: str) -> None:
    """Print a line once, whatever the application has done to ``logging`` and ``warnings``."""
    print(f"consensus_opt: {text}", file=sys.stderr, flush=True)
