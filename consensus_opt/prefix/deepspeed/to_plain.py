"""``consensus-opt run --to-plain``: rewrites the checkpoint that a job loads for plain DeepSpeed.

Only an engine can write ZeRO's shards. So the script creates a plain engine, which loads the
checkpoint through a universal one and saves it again. The new files replace the old ones only if
they hold the same values. The job ends before its first update, by which time all of its engines
have loaded.
"""

import inspect
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from consensus_opt.checkpoint import copies
from consensus_opt.checkpoint.folders import saving
from consensus_opt.integrations.autopatch import block
from consensus_opt.integrations.deepspeed import start
from consensus_opt.integrations.deepspeed.checkpoints import checksums, layout, saves, universal
from consensus_opt.integrations.deepspeed.checkpoints.failures import ALL_RANKS, writing
from consensus_opt.integrations.deepspeed.library import all_gather
from consensus_opt.optimizer import KEY
from consensus_opt.prefix.notices import say_on_rank_0

_ENGINE_KEYS = (
    "buffer_names",
    "checkpoint_parallel_dimensions",
    "frozen_param_fragments",
    "frozen_param_shapes",
    "param_shapes",
    "shared_params",
    "ds_config",
    "ds_version",
    KEY,
)
"""What ``load_checkpoint`` returns among the script's ``client_state`` about the saved engine."""
_NOTHING_LOADED = (
    "consensus_opt: --to-plain has converted nothing, because the job has loaded no DeepSpeed "
    "checkpoint before its first step. Add the application's flag for resuming. Checkpoints of "
    "other libraries need no conversion."
)


def install() -> None:
    """Handle the calls of ``deepspeed.initialize``, and end the job in its first step."""
    block.handler = _Rewriter().initialize


class _Rewriter:
    """Creates plain engines that rewrite what they load, and that do not train."""

    def __init__(self) -> None:
        self._has_loaded = False
        self._hook_without_engine = register_optimizer_step_pre_hook(self._end)

    def initialize(self, arguments: dict[str, Any], _: Callable[[], Any]) -> Any:
        """Create an engine, whatever block the configuration has."""
        self._hook_without_engine.remove()
        config = block.read_config(arguments) | {block.BLOCK: {"enabled": False}}
        with block.only_config(arguments):
            result = start(arguments | {"config": config})
        engine = result[0]
        engine.load_checkpoint = partial(self._load, engine, engine.load_checkpoint)
        engine.step = self._end
        return result

    def _load(self, engine: Any, plain_load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        options = inspect.signature(plain_load).bind(*args, **kwargs).arguments
        root = Path(options.pop("load_dir"))
        tag = options.pop("tag", None)
        tag = layout.latest(root) if tag is None else tag
        if tag is not None and engine.use_node_local_storage():
            saves.compare_disks(root, str(tag))
        saved = universal.find_other_sharding(engine, root, tag, options)
        if saved is None:
            path, client_state = plain_load(*args, **kwargs)
        else:
            loaded = universal.load(engine, plain_load, saved, options)
            _rewrite(engine, (root / str(tag)).resolve(), saved, loaded)
            path, client_state, _ = loaded
        self._has_loaded |= path is not None
        return path, client_state

    def _end(self, *_: Any, **__: Any) -> None:
        if not self._has_loaded:
            sys.exit(_NOTHING_LOADED)
        say_on_rank_0("The job ends here. Start the same command without the prefix to resume.")
        dist.barrier()
        sys.exit(0)


def _rewrite(engine: Any, folder: Path, saved: universal.Saved, loaded: universal.Loaded) -> None:
    """Save the engine in place of the checkpoint that it has loaded, and keep that; collective."""
    original = folder.with_name(f".{folder.name}.original")
    with saving(folder, layout.SAVED, ALL_RANKS) as save:
        draft = save.target
        with universal.refusing(saved):
            _save(engine, draft, saved, loaded.client_state)
        with universal.refusing(saved):
            own = _read_back(draft)
        with universal.refusing(saved):
            of_ranks = all_gather(own, checksums.Entry, checksums.Checksum)
            checksums.compare(loaded.contents, checksums.joined(of_ranks))
        with universal.refusing(saved):
            if save.leads_disk:
                shutil.rmtree(original, ignore_errors=True)
                copies.make_private_folder(original, like=folder)
                copies.link_files(folder, original, layout.SAVED)
    say_on_rank_0(
        f"{folder} is now a checkpoint of plain DeepSpeed on {dist.get_world_size()} ranks. Its "
        f"earlier files are in {original}, which you can delete."
    )


def _save(engine: Any, draft: Path, saved: universal.Saved, loaded: dict[str, Any]) -> None:
    frozen = {name for name, each in engine.module.named_parameters() if not each.requires_grad}
    with writing(engine, draft):
        engine.save_checkpoint(
            str(draft.parent),
            draft.name,
            client_state={key: value for key, value in loaded.items() if key not in _ENGINE_KEYS},
            save_latest=False,
            exclude_frozen_parameters=bool(frozen - saved.names),
        )
        if engine.checkpoint_engine.is_decoupled():
            engine._commit_decoupled_checkpoint()


def _read_back(draft: Path) -> checksums.Contents:
    """Return the contents of the files that this rank has written."""
    rank = dist.get_rank()
    (shard,) = draft.glob(f"*zero_pp_rank_{rank}_mp_rank_00_optim_states.pt")
    sharded_model = draft / f"zero_pp_rank_{rank}_mp_rank_00_model_states.pt"
    has_own_model = sharded_model.exists()
    model = saves.read_lazily(sharded_model) if has_own_model else saves.first_model([draft])
    zero = saves.read_lazily(shard)["optimizer_state_dict"]
    contents = checksums.of_optimizer(zero, model["param_shapes"], rank, model["dp_world_size"])
    return contents | (checksums.of_model(model, rank) if has_own_model or rank == 0 else {})
