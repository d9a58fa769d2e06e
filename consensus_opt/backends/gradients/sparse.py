"""Horovod's ``sparse_as_dense``: a gradient is averaged densely, and is sparse in the update.

Scripts that were written for our adapter may rely on a dense mean, which they clip or give to Adam.
So for them it becomes sparse only in ``step()``, and only if the optimizer is known to accept that.
"""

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
        return _parameters(inner.param_groups) - _accepted(inner)
    return _with_dense_nesterov_momentum(inner)


def make_sparse(inner: Any, sparse_dims: Mapping[Tensor, int]) -> None:
    """Give these gradients their sparse dimensions back, where the optimizer accepts them."""
    accepted = _accepted(inner)
    for parameter, sparse_dim in sparse_dims.items():
        gradient = parameter.grad
        if parameter in accepted and gradient is not None and not gradient.is_sparse:
            parameter.grad = gradient.to_sparse(sparse_dim)


def _accepted(inner: Any) -> set[Tensor]:
    """Return the parameters that surely take sparse gradients; a subclass may have another step."""
    if type(inner) not in (SGD, Adagrad):
        return set()
    groups = (
        each for each in inner.param_groups if not (each["weight_decay"] or each.get("fused"))
    )
    return _parameters(groups) - _with_dense_nesterov_momentum(inner)


def _with_dense_nesterov_momentum(inner: Any) -> set[Tensor]:
    """SGD cannot add that to a sparse gradient. It has one if it resumes from dense gradients."""
    parameters = _parameters(each for each in inner.param_groups if each.get("nesterov"))
    momenta = {p: inner.state.get(p, {}).get("momentum_buffer") for p in parameters}
    return {p for p, momentum in momenta.items() if momentum is not None and not momentum.is_sparse}


def _parameters(groups: Iterable[Mapping[str, Any]]) -> set[Tensor]:
    return {parameter for group in groups for parameter in group["params"]}
