"""Chooses workers whose ZeRO shards fit into memory, and says what that does to each rank.

The estimate covers one engine's weights, gradients and optimizer, and the method's buffers. It has
to fit the smallest GPU. An offloaded optimizer, or a job on CPUs, has to fit the main memory that
the ranks of a node share. If only a worker of all ranks fits, the job trains as without the prefix.
"""

from __future__ import annotations

from typing import NamedTuple

from quantiphy import Quantity

from consensus_opt.integrations.deepspeed.memory import Memory, TrainingState, method_copies
from consensus_opt.methods import Method

_PLACES = ("per GPU", "of main memory per rank")


class Workers(NamedTuple):
    """The number of ranks in each worker, and the sentences for the start line."""

    size: int
    note: str = ""


def choose(
    state: TrainingState, room: Memory, method: Method, world: int, size: int, is_given: bool
) -> Workers:
    """Keep a size that fits or that the user has given; else take its smallest multiple that fits.

    Raises:
        ValueError: If the state fits with no size that leaves at least two workers.
    """
    has_gpu = room.gpu > 0
    sizes = [each for each in range(size, world, size) if world % each == 0]
    needs = {n: state.per_rank(n, method_copies(method, world // n), has_gpu) for n in sizes}
    fitting = [each for each in sizes if needs[each].fits(room)]
    plain = state.per_rank(world, 0, has_gpu)
    available = _text(room if plain.host else room._replace(host=0))
    if not fitting and not is_given:
        raise ValueError(
            f"even the largest workers would need {_text(needs[sizes[-1]])} for the training "
            f"state, and there is {available}, so ZeRO keeps sharding over all {world} ranks, with "
            f"{_text(plain)}; to try it regardless, write --replica-size {sizes[-1]}"
        )
    chosen = size if is_given else fitting[0]
    note = (
        f"ZeRO shards over {chosen} instead of {world} ranks, so the training state goes "
        f"{_change(plain, needs[chosen])}, without activations. There is {available}"
    )
    if chosen != size:
        note += f", which is too little for workers of fewer than {chosen} ranks"
    elif chosen not in fitting:
        note += ", which is too little"
    return Workers(chosen, f"{note}. A larger --replica-size needs less.")


def _text(memory: Memory) -> str:
    parts = zip(memory, _PLACES, strict=True)
    return " and ".join(f"{_bytes(size)} {place}" for size, place in parts if size)


def _change(before: Memory, after: Memory) -> str:
    parts = zip(before, after, _PLACES, strict=True)
    return " and ".join(
        f"from about {_bytes(old)} to {_bytes(new)} {place}" for old, new, place in parts if new
    )


def _bytes(size: float) -> str:
    return Quantity(size, "B").render(prec=2)
