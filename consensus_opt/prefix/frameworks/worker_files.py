"""The file that each worker saves beside a framework's checkpoint, for an exact resume.

The framework saves the common model and worker 0's optimizer. With local steps, a worker's file
holds that worker's own weights and optimizer state. Frozen tensors are left out, because the
framework's checkpoint or the base model has them. Unless all workers find their file of the same
save (``marks.py``), all start from the common model.

With identical workers a file adds only a rank's residuals and buffers. It is written and read
without any message, and may be missing: a script may save or load on rank 0 alone.
"""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from warnings import warn

import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt.checkpoint import model_state, read, worker_name, write
from consensus_opt.checkpoint.files import intact
from consensus_opt.optimizer import KEY, ConsensusOptimizer
from consensus_opt.prefix.ddp import PrefixedHook, holding
from consensus_opt.prefix.frameworks import marks
from consensus_opt.prefix.hidden_optimizer import STEPS
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.supervisor import has_common_model, own_weights
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks
from consensus_opt.worker.handshake import Call

type State = dict[str, Any]


class File(NamedTuple):
    """Identifies a rank's file among the workers' files of a checkpoint.

    Attributes:
        number: The number of the file that this rank reads.
        total: The number of files.
        is_writer: Whether this rank also writes the file.
    """

    number: int
    total: int
    is_writer: bool = True

    @property
    def name(self) -> str:
        return worker_name(self.number, self.total)


class Worker:
    """Saves and loads this rank's own state of a framework's models and optimizers.

    Models under FSDP2 or DeepSpeed get no file, because those libraries write checkpoints of their
    own.
    """

    def __init__(
        self, job: PrefixedJob, models: Sequence[nn.Module], optimizers: Sequence[Any]
    ) -> None:
        is_served = job.is_on and dist.is_initialized() and dist.get_world_size() > 1
        self._is_sharded = is_served and any(map(_is_sharded, models))
        is_served = is_served and bool(models) and not self._is_sharded
        self._job = job
        self._models = {f"model {i}": model for i, model in enumerate(models) if is_served}
        self._of_script = optimizers if is_served else ()

    @property
    def _optimizers(self) -> dict[str, ConsensusOptimizer]:
        found = enumerate(map(STEPS.hidden_of, self._of_script))
        return {f"optimizer {i}": hidden for i, hidden in found if hidden is not None}

    @property
    def _hooks(self) -> dict[str, PrefixedHook]:
        """The DDP hooks that quantize without a hidden optimizer.

        Only the latest DDP of each module counts, because an earlier DDP may not be freed yet.
        """
        parameters = [p for model in self._models.values() for p in model.parameters()]
        latest = {hook.ddp().module: hook for hook in holding(parameters)}
        return {f"hook {i}": hook for i, hook in enumerate(latest.values()) if hook.quantizes}

    @property
    def _differing(self) -> list[ConsensusOptimizer]:
        """The optimizers that take local steps, whose workers therefore differ."""
        return [
            optimizer for optimizer in self._optimizers.values() if optimizer.workers.has_rounds
        ]

    @property
    def differs(self) -> bool:
        """Whether this worker's weights are its own, so that all ranks have to load together."""
        return bool(self._differing)

    @property
    def has_own_state(self) -> bool:
        """Whether there is state to put into a file.

        Inside ``averaged()`` the worker's own state is out of reach.
        """
        optimizers = self._optimizers.values()
        is_in_place = all(optimizer.mean_model.in_place is None for optimizer in optimizers)
        return is_in_place and bool(optimizers or self._hooks)

    @property
    def file(self) -> File:
        """This rank's file. The ranks of a worker share one, unless they have residuals."""
        if not self.differs:
            return File(dist.get_rank(), dist.get_world_size())
        *inside, across = self._differing[0].transport.levels()
        return File(across.rank, across.size, all(level.rank == 0 for level in inside))

    def _peers(self) -> Transport:
        """Return the ranks with which this one may save and load together."""
        return self._differing[0].connect() if self.differs else SoloTransport()

    # ------------------------------------------------------------------ saving

    def begin_save(self) -> None:
        """Put the workers' present mean into the model before the framework saves it; collective.

        Under local steps this raises unless all ranks have come to the save.
        """
        if self._is_sharded:
            self._job.training.take_mean()
        for optimizer in self._differing if self.has_own_state else ():
            optimizer.workers.handshake(Call.SAVE)
            self._job.take_mean(optimizer)

    def save_in(self, folder: Path, is_collective: bool) -> None:
        """Add this worker's file to a folder that the framework has just written."""

        def write_file(state: State) -> None:
            folder.mkdir(parents=True, exist_ok=True)
            write(folder / self.file.name, state)
            for file in folder.glob("worker-*-of-*.pt"):
                if not file.match(f"*-of-{self.file.total}.pt"):  # left by a run of another size
                    file.unlink(missing_ok=True)

        if self.has_own_state:
            mark = marks.of_save(folder, self._peers()) if is_collective and self.differs else {}
            self.save(folder, mark, write_file, is_collective)

    def save(
        self, place: object, state: State, write_file: Callable[[State], None], is_collective: bool
    ) -> None:
        """Add this rank's models, optimizers and residuals to ``state``, and write it.

        Args:
            place: Names the destination in an error.
            state: The marks of the save, if there are any.
            write_file: Writes the complete state.
            is_collective: Whether all ranks save together. Then all raise if one fails to write.
        """
        writers = self._peers() if is_collective else SoloTransport()
        models = list(self._models.values())
        is_common = all(has_common_model(optimizer.method) for optimizer in self._differing)
        if dist.get_rank() == 0 or (is_common and not state):
            state |= marks.of_weights(models)
        with own_weights():
            state |= {key: self._of_model(model) for key, model in self._models.items()}
            state |= {
                key: self._of_optimizer(optimizer) for key, optimizer in self._optimizers.items()
            }
            state |= {key: hook.save_residuals() for key, hook in self._hooks.items()}
            with raise_on_all_ranks(writers, f"write {place}"):
                if self.file.is_writer:
                    write_file(state)

    def _of_optimizer(self, optimizer: ConsensusOptimizer) -> State:
        state = optimizer.state_dict()
        return state if self.differs else {KEY: state[KEY]}

    def _of_model(self, model: nn.Module) -> State:
        state = model.state_dict()
        if not self.differs:
            state = {name: state[name] for name in _local_names(model)}
        keep: list[Tensor] = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
        keep += [p for p in model.parameters() if p.requires_grad or hasattr(p, "_ddp_ignored")]
        keep += filter(
            torch.is_tensor, (p for optimizer in self._differing for p in optimizer.state)
        )
        return model_state.omit(state, model_state.common(state, SoloTransport(), keep))

    # ------------------------------------------------------------------ loading

    def adopt_resumed(self) -> None:
        """Adopt the optimizers that have loaded our clock, ahead of their first step; collective.

        The checkpoint shows that a hidden optimizer can take this script's steps.
        """
        for optimizer in self._of_script:
            if optimizer.param_groups and optimizer.param_groups[0].get(KEY):
                STEPS.find(optimizer)

    def load_from(
        self,
        folder: Path,
        reader: Callable[[Path], Any] = read,
        load_common: Callable[[], None] = lambda: None,
    ) -> None:
        """Load this worker's file from a folder that the framework has just loaded.

        ``load_common`` is called first, to load any weights that the framework has skipped.
        """

        def find() -> Any:
            # Identical workers send no message here. Each checks all files, so that all raise if
            # one is damaged.
            for other in () if self.differs else folder.glob(f"worker-*-of-{self.file.total}.pt"):
                intact(other, with_tensors=False)
            file = folder / self.file.name
            return reader(intact(file)) if file.exists() else None

        self.adopt_resumed()
        if self.has_own_state:
            load_common()
            self.load(folder, find)

    def load(self, place: Path, find: Callable[[], State | None], strict: bool = True) -> None:
        """Load what ``find`` returns; collective if the workers differ."""
        peers = self._peers()
        with raise_on_all_ranks(peers, f"load {place}"):
            state = find()
        if state is not None and not self._fits(state, place):
            state = None
        if marks.are_of_one_save(state, peers):
            assert state is not None
            with own_weights():
                self._restore(state, strict)
        elif self.differs:
            warn(
                f"not all workers have found their file, such as {self.file.name}, from the save "
                f"in {place}: each starts from the mean model and the optimizer state of worker 0; "
                "to continue exactly, save on all ranks, and resume with as many workers",
                stacklevel=3,
            )
        for optimizer in self._differing:
            optimizer.workers.after_loading()

    def _fits(self, state: State, folder: Path) -> bool:
        """Tell whether a file has all parts, and belongs to what the framework has loaded."""
        optimizers = self._optimizers
        if not state.keys() >= {*self._models, *optimizers, *self._hooks}:
            return False
        if not self.differs and _has_weights(state, optimizers):  # all go on from their mean
            return False
        if marks.is_of_other_save(state, folder, self._models.values()):
            return False
        return all(
            state[key][KEY]["clock"] == optimizer.clock for key, optimizer in optimizers.items()
        )

    def _restore(self, state: State, strict: bool) -> None:
        has_weights = _has_weights(state, self._optimizers)
        for key, model in self._models.items():
            if has_weights:
                _load_own_state(model, state[key], strict)
            else:
                _load_local_tensors(model, state[key])
        for key, optimizer in self._optimizers.items():
            rates = [
                {"lr": group["lr"]} if "lr" in group else {} for group in optimizer.param_groups
            ]
            optimizer.load_state_dict(state[key])
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group.update(rate)  # a script may have changed it in the framework's checkpoint
        for key, hook in self._hooks.items():
            hook.load_residuals(state[key])


def _has_weights(state: State, optimizers: Iterable[str]) -> bool:
    """Tell whether a file is of a worker with local steps, given the keys of its optimizers."""
    return any(state[key].keys() != {KEY} for key in optimizers)


def _is_sharded(model: nn.Module) -> bool:
    """Recognize FSDP2 and DeepSpeed's engine, which write checkpoints of their own."""
    names = "_get_fsdp_state", "zero_optimization_stage"
    return any(hasattr(type(module), name) for module in model.modules() for name in names)


def _local_names(model: nn.Module) -> list[str]:
    """Name the entries of a state dict in which the ranks of DDP may differ."""
    buffers = {id(buffer) for buffer in model.buffers()}
    return [
        name
        for name, value in model.state_dict(keep_vars=True).items()
        if id(value) in buffers or hasattr(value, "_ddp_ignored") or not isinstance(value, Tensor)
    ]


def _load_local_tensors(model: nn.Module, state: State) -> None:
    """Load this rank's buffers, and the parameters that DDP ignores; the rest stays as it is."""
    model_state.resize_buffers(model, state)
    state = model_state.renamed(state, model)
    names = (state.keys() & _local_names(model)) - set(model_state.omitted(state))
    model.load_state_dict({name: state[name] for name in names}, strict=False)


def _load_own_state(model: nn.Module, state: State, strict: bool) -> None:
    """Load a worker's tensors into a model that holds the frozen ones."""
    if changed := model_state.fill(state, model.state_dict()):
        warn(
            f"{len(changed)} frozen tensors, such as {changed[0]!r}, differ from those of the "
            "run that saved, and the checkpoint does not restore them; to continue that run, "
            "build the model from the same base, in the same dtype",
            stacklevel=2,
        )
    model_state.resize_buffers(model, state)
    model.load_state_dict(model_state.renamed(state, model), strict=strict)
