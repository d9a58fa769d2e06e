"""The settings of each run. Most follow from other runs, which `make` looks up or trains."""

from collections.abc import Callable, Sequence
from itertools import product
from operator import itemgetter

from benchmarks.common.store import Run
from benchmarks.papers.comparisons import (
    COMPARISONS,
    DDP,
    TUNED_DDP,
    TUNED_DPPF,
)

Make = Callable[[Sequence[Run]], list[Run]]
"""Returns the result for each of some settings."""
TUNING_SEED = 0
_EPOCHS_OF_A_RATE = 1 / 3
_DECAYS = (1, 4, 2, 8, 16, 0.5)
"""What DDP tries, as multiples of the comparison's weight decay."""
SHARES = (0.2, 0.1, 0.4, 0.05)
"""The radii that DPPF tries, as shares of the norm of DDP's final weights at the same decay."""
_VALIDATION = itemgetter("validation")


def settings(make: Make, name: str, method: str, seed: int) -> Run:
    """Return what `train` needs for a reported run."""
    task = COMPARISONS[name]
    run = {**_sized(make, name), "method": method, "seed": seed}
    if task.tunes == "rate":
        return run | {"lr": _best_rate(make, run | {"method": task.tuned_as.get(method, method)})}
    if method == TUNED_DDP:
        return run | {"decay": max(ddp_tries(make, name), key=_VALIDATION)["decay"]}
    if method == TUNED_DPPF:
        best = max(dppf_tries(make, name), key=_VALIDATION)
        return run | {key: best[key] for key in ("decay", "share", "radius")}
    return run


def _sized(make: Make, name: str) -> Run:
    """Return DDP's settings at the first size with which it counts as trained."""
    task = COMPARISONS[name]
    seed = TUNING_SEED if task.tunes else task.seeds[0]
    run = {"comparison": name, "method": DDP, "seed": seed, "lr": task.rate, "decay": task.decay}
    *first, last = (run | {"images": images, "epochs": epochs} for images, epochs in task.sizes)
    measure, least = task.trained_at
    return next((each for each in first if make([each])[0][measure] >= least), last)


def _best_rate(make: Make, run: Run) -> float:
    """Try a factor of 2 beyond the best learning rate, until that is enclosed."""
    run = run | {"seed": TUNING_SEED, "epochs": round(_EPOCHS_OF_A_RATE * run["epochs"])}
    best, found = run["lr"], dict[float, float]()
    while rates := [rate for rate in (best, 2 * best, best / 2) if rate not in found]:
        found[rates[0]] = make([run | {"lr": rates[0]}])[0]["validation"]
        best = max(found, key=found.__getitem__)
    return best


def _coarse_decays(make: Make, name: str) -> list[Run]:
    run = _sized(make, name)
    return make([run | {"decay": factor * run["decay"]} for factor in _DECAYS])


def ddp_tries(make: Make, name: str) -> list[Run]:
    """Return DDP's eight tries: six weight decays, and half a step to each side of the best."""
    coarse = _coarse_decays(make, name)
    best = max(coarse, key=_VALIDATION)["decay"]
    return coarse + make([_sized(make, name) | {"decay": best * each} for each in (0.7, 1.4)])


def dppf_tries(make: Make, name: str) -> list[Run]:
    """Return DPPF's eight tries: four radii at the comparison's weight decay, and four more.

    Those combine the best share and half of it with DDP's best other decay and the next lower one.
    """
    plain, *others = _coarse_decays(make, name)
    run = _sized(make, name) | {"method": TUNED_DPPF}

    def beside(ddp: Run, share: float) -> Run:
        radius = round(share * ddp["norm"], 3)
        return run | {"decay": ddp["decay"], "share": share, "radius": radius}

    first = make([beside(plain, share) for share in SHARES])
    share = max(first, key=_VALIDATION)["share"]
    others.sort(key=itemgetter("decay"))
    place = max(1, others.index(max(others, key=_VALIDATION)))
    pairs = product(others[place - 1 : place + 1], (share, share / 2))
    return first + make([beside(*pair) for pair in pairs])
