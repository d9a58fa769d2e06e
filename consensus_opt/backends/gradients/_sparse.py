"""Horovod's ``sparse_as_dense``: a gradient is averaged densely, and is sparse in the update.

Scripts that were written for our adapter may rely on a dense mean, which they clip or give to Adam.
So for them it becomes sparse only in ``step()``, and only if the optimizer is known to accept that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import SGD, Adagrad, SparseAdam


def dense_before_step(optimizer: Any) -> set[Tensor]:
    """Return the parameters of a wrapped optimizer whose mean is dense until ``step()``."""
    inner = optimizer.inner
    if not getattr(optimizer, "sparse_as_dense", False) or isinstance(inner, SparseAdam):
        return set()
    if optimizer._is_scripts_own:
        return _parameters(inner.param_groups)
    # An unedited script gets what Horovod gives it, unless the optimizer would surely raise.
    if type(inner).__module__.startswith("torch.optim."):
        return _parameters(each for each in inner.param_groups if not _accepts_sparse(inner, each))
    return set()


def make_sparse(inner: Any, sparse_dims: Mapping[Tensor, int]) -> None:
    """Give these gradients their sparse dimensions back, where the optimizer accepts them."""
    accepted = _parameters(each for each in inner.param_groups if _accepts_sparse(inner, each))
    for parameter, sparse_dim in sparse_dims.items():
        gradient = parameter.grad
        if parameter in accepted and gradient is not None and not gradient.is_sparse:
            parameter.grad = gradient.to_sparse(sparse_dim)


def _accepts_sparse(inner: Any, group: Mapping[str, Any]) -> bool:
    """Tell whether a group surely accepts sparse gradients; a subclass may have another step."""
    return type(inner) in (SGD, Adagrad) and not group["weight_decay"] and not group.get("fused")


def _parameters(groups: Iterable[Mapping[str, Any]]) -> set[Tensor]:
    return {parameter for group in groups for parameter in group["params"]}
