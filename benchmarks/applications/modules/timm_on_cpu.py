"""timm's `--device-modules` imports this, because DDP refuses timm's `device_ids` on a CPU."""

from importlib import import_module
from typing import Any

_TASK = import_module("timm.task").ClassificationTask
_prepare = _TASK.prepare_distributed


def _without_device_ids(task: Any, device_ids: Any = None, **options: Any) -> Any:
    return _prepare(task, **options)


_TASK.prepare_distributed = _without_device_ids
