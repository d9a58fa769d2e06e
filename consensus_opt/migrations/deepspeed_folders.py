"""The DeepSpeed checkpoints of release 0.1.0, which saved worker M in ``DIR/replica_M/TAG``.

Each ``DIR/replica_M`` had its own ``latest``. Releases up to 0.7.0 filled the same paths with links
to the files in ``DIR/TAG``, and listed them in ``DIR/.replica_M.json``.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from warnings import warn


def latest_file(root: Path, worker: int) -> Path:
    """Return the file that names the latest tag: DeepSpeed's own, or that of a worker's folder."""
    file = root / "latest"
    others = (root / f"replica_{m}" / "latest" for m in (0, worker))
    other = next(filter(Path.is_file, others), file)
    if not file.is_file() or file.read_bytes().strip() == other.read_bytes().strip():
        return other
    tag = file.read_text(errors="ignore").strip()
    if (root / tag / "replicas").is_file() and not (other.parent / tag).exists():
        return file
    return _newer(file, other)


def is_link_to_tag(root: Path, tag: str) -> bool:
    """Tell whether this is worker 0's link to a whole tag, which stands for that worker alone."""
    return root.name == "replica_0" and (root / tag).is_symlink()


def worker_folders(root: Path, tag: str, read_count: Callable[[Path], int]) -> list[Path]:
    """Return the folder of each worker; none if DeepSpeed alone has saved this tag last."""
    workers = (each for each in root.glob("replica_*") if (each / tag).is_dir())
    names = (each.name.removeprefix("replica_") for each in workers)
    found = max((int(name) + 1 for name in names if name.isdecimal()), default=0)
    saved = read_count(root / "replica_0" / tag / "workers") or found
    plain = next((root / tag).glob("*_model_states.pt"), None)
    own = next((root / "replica_0" / tag).glob("*_model_states.pt"), None)
    if plain and own and _newer(plain, own) == plain:
        return []
    return [root / f"replica_{m}" / tag for m in range(saved)]


def remove_links(
    root: Path, tag: str, is_latest: bool, saved_files: Callable[[Path], list[Path]]
) -> None:
    """Remove the links that a new save has outdated, so that no program reads them by mistake."""
    is_subfolder = Path(tag).parts and ".." not in Path(tag).parts and not Path(tag).is_absolute()
    for record in root.glob(".replica_*.json"):
        worker = root / record.stem.removeprefix(".")
        links = worker / tag
        with suppress(OSError):  # the user's own files keep the folder
            if is_latest:
                (worker / "latest").unlink(missing_ok=True)
            if is_subfolder and links.is_symlink():
                links.unlink()
            elif is_subfolder:
                for file in *saved_files(links), links / "workers":
                    file.unlink(missing_ok=True)
                links.rmdir()


def load_client_state(engine: Any, consensus: Any, state: dict[str, Any]) -> None:
    """Load the state that release 0.1.0 kept in ``client_state``, with one worker's samples."""
    consensus.load_state_dict({"consensus": state})
    engine.global_samples *= state["workers"]
    has_state = any(state["history"][part] for part in ("kept", "outer", "compressed"))
    if has_state and consensus.workers.shards.size > 1 and engine.zero_optimization_stage() < 3:
        consensus.reset_memory()
        warn(
            "this checkpoint holds the method's state (outer optimizer, centre, compression) "
            "only for the first shard of each worker; it starts again from the loaded weights",
            stacklevel=4,
        )


def is_overwritten_without_marks(model: Any, state: Any, other_model: Any) -> bool:
    """Tell whether plain DeepSpeed has saved over worker 0 of a release up to 0.6.0."""
    if not other_model:
        return False
    if other_model["dp_world_size"] != model["dp_world_size"]:
        return True
    # After join(), the workers' steps differ too, but none is ahead of the clock.
    return bool(model["global_steps"] > state["consensus"]["clock"] >= other_model["global_steps"])


def _newer(file: Path, other: Path) -> Path:
    """Choose between DeepSpeed's file and that of a worker: neither program updates the other's."""
    older, newer = sorted([file, other], key=lambda each: each.stat().st_mtime_ns)
    warn(
        f"{newer} and {older} belong to different checkpoints, and the first is used because it "
        "was modified last; to load the other one, move the first away",
        stacklevel=1,
    )
    return newer
