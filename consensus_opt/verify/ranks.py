"""Names ranks and their hosts, and finds the ranks whose tensors differ from those of the rest."""

import zlib
from collections.abc import Iterable, Mapping, Sequence

from torch import Tensor

from consensus_opt.transports.raise_on_all_ranks import gather_texts
from consensus_opt.verify.job import VerifyJob

_MOST_NAMES = 8


def ranks_with(text: str, texts: Sequence[str]) -> str:
    """Name the ranks that have sent this text."""
    ranks = [rank for rank, sent in enumerate(texts) if sent == text]
    return "all ranks" if len(ranks) == len(texts) > 1 else name_ranks(ranks)


def name_ranks(ranks: Sequence[int]) -> str:
    """Return a text such as "ranks 2, 3"."""
    return f"rank{'s' * (len(ranks) > 1)} {_first_few(list(map(str, ranks)))}"


def name_hosts(job: VerifyJob, ranks: Iterable[int]) -> str:
    """Return a text such as "host node1 (ranks 2, 3)"."""
    by_host: dict[str, list[int]] = {}
    for rank in sorted(ranks):
        by_host.setdefault(job.hosts[rank], []).append(rank)
    names = [f"{host} ({name_ranks(held)})" for host, held in by_host.items()]
    return f"host{'s' * (len(names) > 1)} {_first_few(names)}"


def _first_few(names: list[str]) -> str:
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return ", ".join(names[:_MOST_NAMES]) + more


def compare_histories(job: VerifyJob, history: list[Tensor], size: int, first: int = 0) -> str:
    """Return a fault unless each block of ``size`` ranks has identical weights; collective.

    The steps before ``first`` are not compared.
    """
    tensors = {
        (f"layer {layer}", step): seen[step]
        for step in range(first, len(history[0]))
        for layer, seen in enumerate(history)
    }
    return compare_tensors(job, tensors, size)


def compare_tensors(job: VerifyJob, tensors: Mapping[tuple[str, int], Tensor], size: int) -> str:
    """Name the ranks that differ bitwise from most in their block of ``size`` ranks; collective.

    The key of a tensor is its name, and the step after which it had these values.
    """
    own = [zlib.crc32(tensor.float().numpy().tobytes()) for tensor in tensors.values()]
    texts = gather_texts(job.world, " ".join(map(str, own)))
    others = "the others" if size == job.world.size else "the rest of their worker"
    for (name, step), *checksums in zip(tensors, *map(str.split, texts), strict=True):
        for first in range(0, len(checksums), size):
            block = checksums[first : first + size]
            if len(set(block)) > 1:
                rarest = min(reversed(block), key=block.count)
                odd = [rank for rank, checksum in enumerate(block, first) if checksum == rarest]
                return f"{name} differs between {name_ranks(odd)} and {others} after step {step}"
    return ""


def mean_of_ranks(job: VerifyJob, values: Tensor) -> Tensor:
    """Return the mean of all ranks' values, on the CPU; collective."""
    mean = values.flatten().to(job.device, copy=True)
    job.world.mean(mean)
    return mean.cpu().view_as(values)
