"""``process_groups.nccl`` against the constructor of torch's NCCL backend; no GPU is needed."""

import ast
from datetime import timedelta
from inspect import Parameter, Signature
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from consensus_opt.backends import process_groups
from tests.support.harness import run_ranks

DEVICE = torch.device("cuda", 3)
KEPT = list[Any]()
"""Without a driver, the real backend's destructor aborts the process."""


def declared_by_torch() -> list[str]:
    """Return the constructor's parameters from the type stubs, which a CPU build has too."""
    stubs = ast.parse((Path(torch.__file__).parent / "_C" / "_distributed_c10d.pyi").read_text())
    classes = {each.name: each for each in stubs.body if isinstance(each, ast.ClassDef)}
    backend = classes.get("ProcessGroupNCCL2") or classes["ProcessGroupNCCL"]
    (constructor,) = (each for each in backend.body if getattr(each, "name", "") == "__init__")
    return [each.arg for each in constructor.args.args[1:]]


@pytest.mark.parametrize(
    "names",
    [declared_by_torch(), ["store", "rank", "size", "options", "device_id"]],
    ids=["installed", "torch 2.16"],
)
def test_R243_the_constructor_gets_all_that_it_declares(
    monkeypatch: pytest.MonkeyPatch, names: list[str]
) -> None:
    signature = Signature([Parameter(name, Parameter.POSITIONAL_OR_KEYWORD) for name in names])

    def construct(*arguments: Any, **keywords: Any) -> dict[str, Any]:
        return signature.bind(*arguments, **keywords).arguments

    vars(construct)["Options"] = lambda: SimpleNamespace(config=SimpleNamespace())
    monkeypatch.setattr(dist, "ProcessGroupNCCL", construct, raising=False)
    registered = []
    group = SimpleNamespace(_register_backend=lambda *arguments: registered.append(arguments[-1]))
    given = process_groups.nccl(group, (dist.HashStore(), 1, 2), 7.0, DEVICE, blocking=0)
    assert registered == [given]
    assert (given["rank"], given["size"]) == (1, 2)
    assert given.get("device_id", DEVICE) == group.bound_device_id == DEVICE
    assert given["options"].config.blocking == 0
    assert given["options"]._timeout == timedelta(seconds=7)


def make_the_real_backend(rank: int) -> tuple[torch.device, int]:
    place = dist.HashStore(), 1, 2
    KEPT.append(group := dist.ProcessGroup(*place))
    backend = process_groups.nccl(group, place, 7.0, DEVICE, blocking=0)
    return backend.bound_device_id, backend.options.config.blocking


@pytest.mark.skipif(
    torch.__version__ < (2, 16) or not dist.is_nccl_available(),
    reason="needs torch 2.16 for CUDA",
)
def test_R243_the_real_backend_has_the_device_and_waits_for_no_peer() -> None:
    assert run_ranks(1, make_the_real_backend) == [(DEVICE, 0)]
