"""Horovod's ``sparse_as_dense``: a gradient is averaged densely, and is sparse in the update.

Scripts that were written for our adapter may rely on a dense mean, which they clip or give to Adam.
So for them it becomes sparse only in ``step()``, and only if the optimizer is known to accept that.
After the step, such a script may read it as a sparse tensor or as a dense one.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Adagrad, Optimizer, SparseAdam
from torch.utils._pytree import tree_map_only

from consensus_opt.backends.gradients.edits import version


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


def make_sparse(inner: Optimizer, sparse_dims: Mapping[Tensor, int]) -> None:
    """Give these gradients their sparse dimensions back, where the optimizer accepts them."""
    accepted = _accepted(inner)
    for parameter, sparse_dim in sparse_dims.items():
        gradient = parameter.grad
        if parameter in accepted and gradient is not None and not gradient.is_sparse:
            parameter.grad = gradient.to_sparse(sparse_dim)


def allow_dense_reads(parameters: Iterable[Tensor]) -> None:
    """After the update, let the script go on treating these gradients as dense."""
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.grad = _AlsoDense.of(parameter.grad)


class _AlsoDense(Tensor):
    """A sparse tensor whose dense copy serves the functions that have no sparse form."""

    @classmethod
    def of(cls, value: Any) -> Any:
        is_plain_sparse = type(value) is Tensor and value.is_sparse and not value.requires_grad
        return Tensor._make_subclass(cls, value) if is_plain_sparse else value

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            if func is Tensor.__reduce_ex__ or func is Tensor.__deepcopy__:  # files hold no class
                return func(args[0].detach(), *args[1:])
            try:
                return cls.of(func(*args, **kwargs or {}))
            except RuntimeError, TypeError:
                first, *others = tree_map_only(cls, Tensor.to_dense, args)
                before = version(first) if isinstance(args[0], cls) else None
                result = func(first, *others, **kwargs or {})
                if before is not None and version(first) != before:
                    raise  # a write to the copy would be lost
                return result


def _accepted(inner: Optimizer) -> set[Tensor]:
    """Return the parameters that surely take sparse gradients; a subclass may have another step."""
    if type(inner) not in (SGD, Adagrad):
        return set()
    groups = (
        group for group in inner.param_groups if not (group["weight_decay"] or group.get("fused"))
    )
    return _parameters(groups) - _with_dense_nesterov_momentum(inner)


def _with_dense_nesterov_momentum(inner: Optimizer) -> set[Tensor]:
    """Return the parameters that have Nesterov momentum in a dense buffer.

    SGD cannot add such a buffer to a sparse gradient. It has one if it resumes from dense
    gradients.
    """
    parameters = _parameters(group for group in inner.param_groups if group.get("nesterov"))
    momenta = {p: inner.state.get(p, {}).get("momentum_buffer") for p in parameters}
    return {p for p, momentum in momenta.items() if momentum is not None and not momentum.is_sparse}


def _parameters(groups: Iterable[Mapping[str, Any]]) -> set[Tensor]:
    return {parameter for group in groups for parameter in group["params"]}
