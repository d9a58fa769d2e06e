"""Training scripts, drawn from the habits that people have."""

import random
from dataclasses import dataclass, fields, replace
from typing import Any

STEPS = 7
EVENTS = ("", "last bit", "write", "load weights", "load state", "broadcast", "evaluate")
METHODS = (
    "waiting",
    "fp16",
    "delay",
    "overlap",
    "local SGD",
    "delay of 1",
    "delayed DiLoCo",
    "DPPF",
)
"""Keys of ``tests.support.nodes.METHODS``."""


@dataclass(frozen=True)
class Script:
    """What a script does; the defaults are the ordinary loop.

    Attributes:
        passes: Backward passes in a step.
        is_uneven: Ranks have different numbers of batches in a step, or none.
        skips: The step in which all ranks drop their gradients, and do not call ``step()``.
        drops_layers: Each rank leaves out other layers in each pass.
        heads: With 2, each rank chooses one of them in each pass.
        checkpoints: How the layers are recomputed: "reentrant" or "non-reentrant".
        hook: "scale" returns a new gradient; "mask" writes through ``p.grad.data``.
        assigns: A parameter gets its gradient by assignment, and not from ``backward()``.
        edit: What all ranks do to the averaged gradients: "clip" or "replace".
        optimizers: One for the model, or one more for each head.
        has_small_buckets: Each layer fills a bucket.
        keeps_zeros: ``zero_grad(set_to_none=False)``.
        overflows: The step in which one rank overflows under ``GradScaler``.
        collective: The script reduces its loss "before step" or "after step", or it trains on a
            loss that is "gathered" from all ranks.
        event: What happens before the step ``event_step``; all but the last two on one rank alone.
        wraps_first: The optimizer is wrapped before the model is.
        static_graph: DDP's option.
        dtype: One layer has this dtype in place of fp32.
        has_centres: The optimizer also holds each rank's own class centres, outside of DDP.
        reduction: "predivide" is Horovod's factor. With "join", rank 3 lacks every other batch, and
            DDP divides by the ranks that have one.
    """

    seed: int
    method: str = "recommended"
    passes: int = 1
    is_uneven: bool = False
    skips: int | None = None
    drops_layers: bool = False
    heads: int = 1
    checkpoints: str = ""
    hook: str = ""
    assigns: bool = False
    edit: str = ""
    optimizers: str = "one"
    has_small_buckets: bool = False
    keeps_zeros: bool = False
    overflows: int | None = None
    collective: str = ""
    event: str = ""
    event_step: int = 0
    event_rank: int = 0
    wraps_first: bool = False
    static_graph: bool = False
    dtype: str = ""
    has_centres: bool = False
    reduction: str = ""

    @property
    def is_quantized(self) -> bool:
        """Whether gradients are averaged over the whole job, and not inside each node."""
        return self.method == "quantized"

    def habits(self) -> dict[str, Any]:
        """Return the fields that differ from the ordinary loop's."""
        values = ((each, getattr(self, each.name)) for each in fields(self))
        return {each.name: value for each, value in values if value != each.default}


def draw(seed: int, launcher: str) -> Script:
    """Return a script that the plain library of this launcher trains."""
    choose = random.Random(seed).choice
    script = Script(
        seed,
        method=("recommended", METHODS[seed // 3 % len(METHODS)], "quantized")[seed % 3],
        passes=choose([1, 1, 2, 3]),
        is_uneven=choose([False, False, True]),
        skips=choose([None, None, 1, 3]),
        drops_layers=choose([False, True]),
        heads=choose([1, 2]),
        checkpoints=choose(["", "", "reentrant", "reentrant", "non-reentrant"]),
        hook=choose(["", "scale", "mask"]),
        assigns=choose([False, False, True]),
        edit=choose(["", "clip", "replace"]),
        optimizers=choose(["one", "several"]),
        has_small_buckets=choose([False, True]),
        keeps_zeros=choose([False, False, True]),
        overflows=choose([None, None, None, 2]),
        collective=choose(["", "before step", "after step", "gathered"]),
        event=EVENTS[seed % len(EVENTS)],
        event_step=choose([2, 3, 4]),
        event_rank=choose([0, 0, 1, 3]),
        wraps_first=choose([False, True]),
        static_graph=choose([False, True]),
        dtype=choose(["", "float64", "bfloat16"]),
        has_centres=choose([False, True]),
        reduction=choose(["", "join" if launcher == "torchrun" else "predivide"]),
    )
    return _with_possible_options(_possible(script, launcher), launcher)


def _with_possible_options(script: Script, launcher: str) -> Script:
    """Take out the options that this library lacks, or that only identical workers follow."""
    is_ddp = launcher == "torchrun"
    if not is_ddp or script.drops_layers or script.heads > 1:
        script = replace(script, static_graph=False)
    if not (is_ddp and script.is_quantized):  # Horovod and mpi4py send no bf16 on a CPU
        script = replace(script, has_centres=False, dtype=script.dtype and "float64")
    cannot_join = script.static_graph or script.passes > 1 or script.collective == "gathered"
    if launcher == "mpirun" or not script.is_quantized or (is_ddp and cannot_join):
        script = replace(script, reduction="")
    return script


def _possible(script: Script, launcher: str) -> Script:
    """Take out what the plain library cannot do either."""
    if launcher == "torchrun":  # DDP needs equal passes, and averages only in backward()
        script = replace(script, is_uneven=False, assigns=False)
        if script.checkpoints == "reentrant":  # find_unused_parameters cannot see the segments
            script = replace(script, drops_layers=False, heads=1)
    else:
        script = replace(script, wraps_first=False)
    if launcher == "mpirun":
        script = _without_synchronize(script)
    if script.is_uneven:  # a rank without a batch has no loss to gather, or to scale
        collective = "before step" if script.collective == "gathered" else script.collective
        script = replace(script, collective=collective, overflows=None)
    if script.overflows is not None:  # GradScaler refuses an optimizer without gradients
        script = replace(script, assigns=False, optimizers="one")
    return script


def _without_synchronize(script: Script) -> Script:
    """Under MPI no call waits for the gradients, so a script that needs them has equal passes."""
    if script.collective == "gathered":  # mpi4py has no differentiable collective
        script = replace(script, collective="before step")
    if script.edit or script.skips or script.overflows or script.collective == "before step":
        script = replace(script, is_uneven=False, assigns=False)
    if script.passes > 1 and script.optimizers == "several" and script.edit:
        script = replace(script, heads=1)  # or passes would reach an optimizer on some ranks only
    return script
