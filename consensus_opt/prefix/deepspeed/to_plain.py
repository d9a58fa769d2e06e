"""``consensus-opt run --to-plain``: rewrites the checkpoint that a job loads for plain DeepSpeed.

Only an engine can write ZeRO's shards. So the script creates a plain engine, which converts the
checkpoint and saves it again. The new files replace the old ones only if they hold the same values.
The job ends before its first update, by which time all of its engines have loaded.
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
from consensus_opt.engines.deepspeed import block
from consensus_opt.engines.deepspeed.checkpoints import checksums, conversion, layout
from consensus_opt.engines.deepspeed.checkpoints.failures import ALL_RANKS, writing
from consensus_opt.engines.deepspeed.start import start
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
"""The keys about the saved engine that ``load_checkpoint`` mixes into ``client_state``."""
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
        saved = conversion.find_other_sharding(engine, root, tag, options)
        if saved is None:
            path, client_state = plain_load(*args, **kwargs)
        else:
            loaded = conversion.load(engine, plain_load, saved, options)
            _rewrite(engine, (root / str(tag)).resolve(), saved, loaded)
            path, client_state, _ = loaded
        self._has_loaded |= path is not None
        return path, client_state

    def _end(self, *_: object, **__: object) -> None:
        if not self._has_loaded:
            sys.exit(_NOTHING_LOADED)
        say_on_rank_0("The job ends here. Start the same command without the prefix to resume.")
        dist.barrier()
        sys.exit(0)


def _rewrite(engine: Any, folder: Path, saved: conversion.Saved, loaded: conversion.Loaded) -> None:
    """Save the engine in place of the checkpoint that it has loaded; collective.

    The earlier files are kept in a hidden folder beside the checkpoint.
    """
    original = folder.with_name(f".{folder.name}.original")
    with saving(folder, layout.SAVED, ALL_RANKS) as save:
        draft = save.target
        with conversion.refusing(saved):
            _save(engine, draft, saved, loaded.client_state)
        written = conversion.contents_of(draft, dist.get_world_size(), saved)
        with conversion.refusing(saved):
            checksums.compare(loaded.contents, written)
        with conversion.refusing(saved):
            if save.leads_disk:
                shutil.rmtree(original, ignore_errors=True)
                copies.make_private_folder(original, like=folder)
                copies.link_files(folder, original, layout.SAVED)
    say_on_rank_0(
        f"{folder} is now a checkpoint of plain DeepSpeed on {dist.get_world_size()} ranks. Its "
        f"earlier files are in {original}, which you can delete."
    )


def _save(engine: Any, draft: Path, saved: conversion.Saved, loaded: dict[str, Any]) -> None:
    frozen = {name for name, p in engine.module.named_parameters() if not p.requires_grad}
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
