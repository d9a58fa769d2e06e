"""Saves and loads the checkpoints of DeepSpeed engines that are workers.

Workers differ between rounds, so each engine saves its own files. ``layout.py`` says where, and
``saves.py`` tells them from those of another save.
"""

import functools
import inspect
import os
from collections.abc import Collection
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from warnings import warn

import torch
import torch.distributed as dist
lazy from deepspeed.runtime import engine as runtime

from consensus_opt.advice import advice
from consensus_opt.checkpoint.files import read, replacing
from consensus_opt.checkpoint.folders import Save, before_load, saving
from consensus_opt.checkpoint.marks import marked
from consensus_opt.engines.deepspeed.checkpoints import (
    conversion,
    identical_files,
    layout,
    new_shards,
    saves,
)
from consensus_opt.engines.deepspeed.checkpoints.failures import (
    ALL_RANKS,
    on_all_ranks,
    writing,
)
from consensus_opt.engines.deepspeed.checkpoints.saves import WorkerFiles
from consensus_opt.engines.deepspeed.library import all_gather
from consensus_opt.engines.deepspeed.optimizer import EngineOptimizer
from consensus_opt.migrations import deepspeed_folders
from consensus_opt.optimizer import KEY
from consensus_opt.patching import patched
from consensus_opt.worker.saved_state import METHOD

_FOR_THE_MEAN = (
    ". For the mean, call consensus_of(engine).synchronize() before engine.save_checkpoint()"
)


class Checkpoints:
    """Makes an engine save and load its own worker, with the state of consensus."""

    def __init__(self, engine: Any, consensus: EngineOptimizer) -> None:
        self._engine = engine
        self._consensus = consensus
        self._save, self._load = engine.save_checkpoint, engine.load_checkpoint
        self._worker = consensus.transport.rank
        self._rank = engine.mpu.get_data_parallel_rank()
        self._leads_node = engine.local_rank <= 0 or dist.get_rank() == 0
        engine.save_checkpoint, engine.load_checkpoint = self.save, self.load
        if engine.use_node_local_storage() and self._rank == 0:
            engine.save_non_zero_checkpoint = True  # DeepSpeed would save one model for each node

    def save(
        self,
        save_dir: str | Path,
        tag: Any = None,
        client_state: dict[str, Any] | None = None,
        save_latest: bool = True,
        exclude_frozen_parameters: bool = False,
    ) -> bool:
        """Save all workers in ``save_dir/tag``, and then name it in ``latest``; collective."""
        self._check(save_dir, client_state or {})
        engine = self._engine
        root = Path(save_dir)
        tag = f"global_step{engine.global_steps}" if tag is None else str(tag)
        engine._checkpoint_tag_validation(tag)
        tag = all_gather(tag)[0]
        folder = root / tag
        with saving(folder, layout.SAVED, ALL_RANKS, drafts_inside=folder == root) as save:
            # The decoupled writer writes "latest" itself, later. A draft has to be complete now.
            is_decoupled = engine.checkpoint_engine.is_decoupled()
            in_background = is_decoupled and save.target == folder
            with on_all_ranks(f"write {folder}"):
                self._write_own_files(save)
            own = layout.worker_folder(save.target, self._worker)
            own_tag = os.path.relpath(own, root if save.target == folder else root.resolve())
            options = client_state or {}, save_latest and in_background, exclude_frozen_parameters
            has_prefix = self._worker > 0 and engine.zero_optimization_stage() in (1, 2)
            unchecked = patched(engine, _checkpoint_tag_validation=lambda tag: None)
            with writing(engine, folder, save.mark, layout.PREFIX if has_prefix else ""), unchecked:
                self._save(str(root), own_tag, *options)
                if is_decoupled and not in_background:
                    engine._commit_decoupled_checkpoint()
        with on_all_ranks(f"link {folder}, or name it in 'latest'"):
            if not in_background:
                self._publish(root, tag, save_latest, save.leads_disk)
        return True

    def _write_own_files(self, save: Save) -> None:
        """Write the state of consensus and the number of workers."""
        own = layout.worker_folder(save.target, self._worker)
        own.mkdir(exist_ok=True)
        state = marked(self._consensus.state_dict(), save.mark)
        torch.save(state, layout.state_file(own, self._rank))
        if save.leads_disk:
            (save.target / layout.COUNT).write_text(f"{self._consensus.transport.size}\n")

    def _check(self, save_dir: str | Path, client_state: dict[str, Any]) -> None:
        self._consensus.mean_model.check_absent("engine.save_checkpoint()")
        if not save_dir:
            raise ValueError(f"save_dir is {save_dir!r}; pass a folder, such as 'checkpoints'")
        if KEY in client_state:
            raise ValueError(
                f"client_state has the key {KEY!r}, which is reserved for the state of consensus; "
                "name it otherwise, for example 'my_consensus'"
            )

    def _publish(self, root: Path, tag: str, is_latest: bool, leads_disk: bool) -> None:
        if leads_disk:
            if is_latest:
                with replacing(root / "latest") as file:
                    file.write(tag.encode())
            deepspeed_folders.remove_links(root, tag, is_latest, layout.saved_files)
        if self._consensus.workers.own.are_identical and self._worker > 0 and self._rank == 0:
            identical_files.link_to_worker_0(root / tag, self._worker)

    def load(self, load_dir: str | Path, tag: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Load this worker. If N workers have saved, worker m loads number ``m % N``.

        All workers load a checkpoint of plain DeepSpeed. They also all load a checkpoint with
        another number of shards, after a conversion. A worker whose files are from another save
        loads the files of worker 0.
        """
        self._consensus.mean_model.check_absent("engine.load_checkpoint()")
        given = inspect.signature(self._load).bind(load_dir, tag, *args, **kwargs).arguments
        del given["load_dir"], given["tag"]
        loaded = self._load_worker(self._worker, load_dir, tag, given)
        if self._consensus.workers.are_apart and any(all_gather(self._engine.skipped_steps)):
            warn(
                "the saved workers have skipped steps, each with its own loss scale and schedule, "
                "and quantized gradients need identical workers; all start from worker 0"
                + advice(_FOR_THE_MEAN),
                stacklevel=2,
            )
            return self._load_worker(0, load_dir, tag, given)
        return loaded

    def _load_worker(
        self, worker: int, load_dir: str | Path, tag: Any, given: dict[str, Any]
    ) -> Any:
        """Load the files of ``worker``; ``given`` has further arguments of the load."""
        root = Path(load_dir)
        tag = self._latest(worker, root) if tag is None else tag
        if tag is not None and self._engine.use_node_local_storage():
            before_load(root / str(tag), ALL_RANKS)
        to_convert = conversion.find_other_sharding(self._engine, root, tag, given)
        files = None
        if to_convert is None:
            files = self._files_of(worker, root, tag, given)
            path, client_state = self._load_files(files, load_dir, tag, given)
        else:
            path, client_state, _ = conversion.load(self._engine, self._load, to_convert, given)
        if path is None:
            return path, client_state
        embedded = client_state.pop(KEY, None)
        if not given.get("load_module_only"):
            if to_convert is not None:
                self._follow_saved_method(to_convert.folders[0])
                self._start_at_engines_step()
            elif self._engine.load_universal_checkpoint():
                self._start_from_universal()
            elif embedded is None:
                self._load_state(Path(path).parent, files.unused if files else ())
            else:
                deepspeed_folders.load_client_state(self._engine, self._consensus, embedded)
        if not conversion.loads_optimizer(given):
            if not self._engine.zero_optimization():  # with ZeRO, DeepSpeed has set the masters
                getattr(self._engine.optimizer, "refresh_fp32_params", lambda: None)()
            self._consensus.reset_memory()
        self._consensus.loaded_weights.clear()
        self._consensus.workers.engine.optimizer.written.note_rebuilt()
        return path, client_state

    def _load_files(
        self, files: WorkerFiles | None, load_dir: str | Path, tag: Any, given: dict[str, Any]
    ) -> Any:
        if files is not None:
            is_inside = files.folder.is_relative_to(load_dir)
            tag = str(files.folder.relative_to(load_dir) if is_inside else files.folder)
        folder = Path(load_dir, str(tag))
        with layout.without_prefixes(folder, files.unused if files else ()) as plain:
            tag = tag if plain == folder else str(plain)
            # For the weights alone, stage 3 of DeepSpeed 0.19 would read the tag in "latest".
            export = getattr(runtime, "get_fp32_state_dict_from_zero_checkpoint", None)
            of_tag = export and functools.partial(export, tag=tag)
            is_whole = conversion.loads_optimizer(given)
            with (
                patched(runtime, get_fp32_state_dict_from_zero_checkpoint=of_tag),
                nullcontext() if is_whole else new_shards.with_masters_from_weights(self._engine),
            ):
                path, client_state = self._load(str(load_dir), tag, **given)
            return os.readlink(path) if path and plain != folder else path, client_state

    def _latest(self, worker: int, root: Path) -> str | None:
        """Return the tag of the last checkpoint; None leaves the search to DeepSpeed."""
        if self._engine.load_universal_checkpoint():
            return None
        if not self._engine.use_node_local_storage():
            return layout.latest(root, worker)
        with on_all_ranks(f"load {root}"):
            tag = layout.latest(root, worker)
        tags = all_gather(tag)  # a kill may have left the disks different
        return next((tag for tag in tags if tag is not None), None)

    def _files_of(
        self, worker: int, root: Path, tag: Any, options: dict[str, Any]
    ) -> WorkerFiles | None:
        """Return the files that a worker loads; None leaves the search to DeepSpeed."""
        engine = self._engine
        if tag is None or engine.load_universal_checkpoint():
            return None
        folders = layout.worker_folders(root, str(tag))
        loads_optimizer = conversion.loads_optimizer(options)
        reads_shards = loads_optimizer or engine.zero_optimization_stage() == 3
        # Otherwise a single rank may load. The ranks see the same files then, and agree anyway.
        is_collective = engine.use_node_local_storage() or (
            engine.zero_optimization() and reads_shards
        )
        with on_all_ranks(f"load {root / str(tag)}") if is_collective else nullcontext():
            files = saves.of_worker(folders, worker, reads_shards)
            if files is not None:
                saves.check_files(files, self._rank, reads_shards)
        if not is_collective:
            saves.check_other_workers(folders, reads_shards)
        return files

    def _load_state(self, folder: Path, unused: Collection[Path]) -> None:
        """Load the state of consensus.

        Without ZeRO a smaller replica may have saved it, so a rank that has no file reads the file
        of rank 0.
        """
        names = {file.name for file in unused}
        candidates = (layout.state_file(folder, rank) for rank in (self._rank, 0))
        files = (file for file in candidates if file.name not in names)
        state: dict[str, Any] = next((read(file) for file in files if file.is_file()), {})
        consensus = self._consensus
        if state or consensus._is_scripts_own or not consensus.workers.own.needs_own_state:
            consensus.load_state_dict(state)
        else:  # the job has added the prefix, whose --total-steps includes the earlier steps
            self._start_at_engines_step()

    def _follow_saved_method(self, folder: Path) -> None:
        """Change to the method that the saved job had changed to, if any; collective.

        This is for a converted checkpoint, whose other state of consensus is not loaded.
        """
        file = layout.state_file(folder, 0)
        with on_all_ranks(f"read {file}"):
            history = read(file)[KEY]["history"] if file.is_file() and self._leads_node else {}
        texts = [text for text in all_gather(history.get(METHOD)) if text is not None]
        self._consensus.follow_saved_method({"history": {METHOD: texts[0]} if texts else {}})

    def _start_at_engines_step(self) -> None:
        """Continue the clock after loading a checkpoint that has no state of consensus."""
        self._set_clock()
        self._consensus.workers.skip_to(self._consensus.clock)

    def _set_clock(self) -> None:
        self._consensus.reset_memory()
        state = self._consensus.state_dict()
        state[KEY]["clock"] = self._engine.global_steps
        self._consensus.load_state_dict(state)

    def _start_from_universal(self) -> None:
        """Continue from a universal checkpoint that the user has made with DeepSpeed's tools.

        A round that is overdue follows the next step.
        """
        self._set_clock()
        if not self._consensus.workers.own.are_identical:
            warn(
                "a universal checkpoint holds one model, from which all workers start; of a run "
                "with consensus it is worker 0's" + advice(_FOR_THE_MEAN),
                stacklevel=4,
            )
