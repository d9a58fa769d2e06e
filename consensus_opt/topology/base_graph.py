"""Base-(k+1) graphs: the exact mean in a handful of exchanges, for any number of workers.

A hypercube averages exactly, but only 2^m workers. The Base-(k+1) graph (Takezawa et al., "Beyond
Exponential Graph", NeurIPS 2023, arXiv 2305.11420) does so for every n with at most k peers a
rank in each phase. It is written here as combinatorics on ranks, without matrices, so that each
step can be compared with the paper; `graphs.BaseGraph` turns a phase into a matrix.

A phase is a tuple of links (i, j, w): i and j weigh each other with w, and each rank keeps what is
left of 1.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain, combinations, zip_longest

Link = tuple[int, int, float]
Phase = tuple[Link, ...]


@lru_cache(maxsize=64)
def base_graph(n: int, k: int) -> tuple[Phase, ...]:
    """One cycle of the Base-(k+1) graph on ranks 0..n-1; its product is the exact mean.

    With n = p q and p the largest (k+1)-smooth divisor, it averages within p groups of q ranks,
    then across the groups, unless doing all ranks at once takes no more phases. A rank has at most
    k peers in a phase. For n = 1 there is one phase, without links.
    """
    at_once = _simple_base_graph(range(n), k)
    smooth = (p for p in range(n, 0, -1) if n % p == 0 and _fewest_factors(p, k + 1) is not None)
    q = n // next(smooth)
    grouped = _grouped_base_graph(n, q, k)
    return min(at_once, grouped, key=len) or ((),)


def _grouped_base_graph(n: int, q: int, k: int) -> tuple[Phase, ...]:
    groups = [range(start, start + q) for start in range(0, n, q)]
    within = [_simple_base_graph(group, k) for group in groups]
    across = [_hyper_hypercube(range(position, n, q), k) for position in range(q)]
    return _in_parallel(within) + _in_parallel(across)


def _simple_base_graph(ranks: Sequence[int], k: int) -> tuple[Phase, ...]:
    """Averages `ranks` by writing their number in base k+1, one set of ranks V_l for each digit.

    Every V_l first averages itself. Then V_1, V_2, ... in turn give all later ranks the share of
    the mean that these lack, and spread among themselves what they received, while the next set
    sends its share.
    """
    if _fewest_factors(len(ranks), k + 1) is not None:
        return _hyper_hypercube(ranks, k)
    digits = _split_by_digits(ranks, k)
    sets = [[*part for part in parts] for parts in digits]
    opening = _in_parallel([_hyper_hypercube(members, k) for members in sets])
    schedule: list[list[Link]] = [[] for _ in range(1 + len(_hyper_hypercube(digits[0][0], k)))]
    for turn, parts in enumerate(digits[:-1]):
        later = [*members for members in sets[turn + 1 :]]
        schedule[turn] += _share(parts, later)
        for part in parts:
            for delay, phase in enumerate(_hyper_hypercube(part, k), start=1):
                schedule[turn + delay] += phase
    return opening + tuple(tuple(links) for links in schedule)


def _share(parts: Sequence[Sequence[int]], later: Sequence[int]) -> list[Link]:
    """Links each later rank with one rank of every part (all parts have the same size).

    w = |V_l| / (a_l N_l), where V_l is the union of the a_l parts and N_l counts it and the later
    ranks.
    """
    weight = len(parts[0]) / (len(parts) * len(parts[0]) + len(later))
    return [(part[i], rank, weight) for part in parts for i, rank in enumerate(later)]


def _split_by_digits(ranks: Sequence[int], k: int) -> list[list[Sequence[int]]]:
    """For each digit a > 0 of len(ranks) in base k+1, highest first: a runs of (k+1)^p ranks."""
    powers = [(k + 1) ** p for p in range(len(ranks).bit_length())]
    digits, start = [], 0
    for size in reversed(powers):
        if count := (len(ranks) - start) // size:
            digits.append([ranks[start + i * size : start + (i + 1) * size] for i in range(count)])
            start += count * size
    return digits


def _hyper_hypercube(ranks: Sequence[int], k: int) -> tuple[Phase, ...]:
    """Averages a (k+1)-smooth number of ranks: a phase for each factor, over groups of that many.

    Position i has mixed-radix digits; the groups of a phase agree in all digits but one.
    """
    factors = _fewest_factors(len(ranks), k + 1)
    assert factors is not None, "callers pass smooth numbers only"
    phases, stride = [], 1
    for factor in factors:
        firsts = [i for i in range(len(ranks)) if (i // stride) % factor == 0]
        groups = [[ranks[i + digit * stride] for digit in range(factor)] for i in firsts]
        phases.append(
            tuple((i, j, 1 / factor) for group in groups for i, j in combinations(group, 2))
        )
        stride *= factor
    return tuple(phases)


def _in_parallel(schedules: Sequence[tuple[Phase, ...]]) -> tuple[Phase, ...]:
    """Runs schedules on disjoint ranks at the same time; the shorter ones idle at the end."""
    return tuple(
        tuple(chain.from_iterable(phases)) for phases in zip_longest(*schedules, fillvalue=())
    )


@lru_cache(maxsize=1024)
def _fewest_factors(n: int, largest: int) -> tuple[int, ...] | None:
    """The shortest factorization of n into factors <= largest; None if there is none."""
    if n == 1:
        return ()
    factorizations = [
        (factor, *rest)
        for factor in range(min(n, largest), 1, -1)
        if n % factor == 0 and (rest := _fewest_factors(n // factor, largest)) is not None
    ]
    return min(factorizations, key=len, default=None)
