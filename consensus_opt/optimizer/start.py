"""Gives all workers rank 0's values: in the constructor, and in models that are added later."""

from collections.abc import Sequence
from typing import Any
from warnings import warn
from weakref import proxy

from torch import Tensor, nn

from consensus_opt.compression.checksums import checksum
from consensus_opt.compression.parameters import compressor
from consensus_opt.rounds.context import RoundContext
from consensus_opt.transports.tensors import can_be_averaged, in_memory_order, overwrite
from consensus_opt.worker.broadcast import Broadcast
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.worker import Worker

_LEFT_APART = (
    "an earlier ConsensusOptimizer has left the workers apart, and a new one would keep only "
    "worker 0's weights. To go on from their mean, write optimizer.set_method(method) instead, or "
    "call optimizer.synchronize() first; for worker 0's weights, pass broadcast=True"
)


class Start:
    """Broadcasts the values of one optimizer and its models, up to its first step."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = proxy(optimizer)
        self._is_over = False
        # For each tensor of an added model that a broadcast has changed: the tensor, its earlier
        # values, and the checksum of the broadcast values.
        self._overwritten: list[tuple[Tensor, Tensor, Tensor]] = []

    def run(self, earlier_rounds: str) -> None:
        """Compare the ranks, and give them rank 0's values; collective.

        ``earlier_rounds`` is the result of ``Connection.earlier_rounds``.
        """
        worker: Worker = self._optimizer.workers.own
        untrained = _untrained(worker.context.engine, self._optimizer.models)
        # Under consensus-opt run the script knows of only one model, so go on from the mean.
        if earlier_rounds == "prefix":
            worker.checks.start([])
            self._optimizer.mean_model.synchronize("average")
        is_ambiguous = earlier_rounds == "script" and worker.broadcast is Broadcast.DEFAULT
        worker.start(untrained, refusal=_LEFT_APART if is_ambiguous else "")

    def add_models(self, models: Sequence[nn.Module]) -> None:
        """Broadcast new modules from rank 0, unless training has begun."""
        worker: Worker = self._optimizer.workers.own
        context = worker.context
        context.inventory.listen()
        if (watch := worker.route.watch) is not None:
            watch.add(nn.ModuleList(models))
        has_peers = context.transport.size * context.ranks_per_node > 1
        if self._is_over or not (worker.broadcast and has_peers):
            return
        tensors = _untrained(context.engine, models)
        before = [(t, in_memory_order(t).to("cpu", copy=True), checksum(t)) for t in tensors]
        worker.add_untrained(tensors)
        for tensor, own, old in before:
            if (now := checksum(tensor)) != old:
                self._overwritten.append((tensor, own, now))

    def restore_added(self) -> None:
        """Undo the broadcast of added models in a resumed run, except where they were written."""
        for tensor, own, written in self._overwritten:
            if int(checksum(tensor)) == int(written):
                overwrite(in_memory_order(tensor), own)

    def end(self) -> None:
        """Take note of a step, after which no model is broadcast or restored."""
        self._is_over = True
        self._overwritten.clear()


def _untrained(engine: Engine, models: Sequence[nn.Module]) -> list[Tensor]:
    """Return the tensors of these modules that the engine does not hold."""
    held = {id(p) for p in (*engine.parameters(), *engine.weights())}
    found = (t for model in models for t in (*model.parameters(), *model.buffers()))
    return [t for t in found if id(t) not in held and can_be_averaged(t)]


def warn_of_lost_state(context: RoundContext, worker: int | None) -> None:
    """Warn where an optimizer was loaded before it was wrapped, and so lacks some state.

    Error feedback belongs to one worker. If all ranks have loaded the state of the same ``worker``,
    as from a script's own checkpoint, the resume is not exact whether the load comes before or
    after the wrapping. So that warning waits for the first round, which shows whose state the ranks
    have loaded.
    """
    method = context.method
    text = (
        "the optimizer was loaded before ConsensusOptimizer was made: the clock goes on, and {} "
        "begins anew; to keep it, write optimizer.load_state_dict(...) after "
        "ConsensusOptimizer(...)"
    )
    if method.keeps:
        what = "the outer optimizer" if method.outer else "the centre"
        warn(text.format(what), stacklevel=3)
    elif compressor(method.compress, method.adds_differences).is_stateful:
        if context.transport.batch:
            warn(text.format("error feedback"), stacklevel=3)
        else:
            context.diagnostics.note("loaded early", text.format("error feedback"), worker)
