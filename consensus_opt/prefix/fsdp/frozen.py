"""``--replica-size`` under FSDP2 takes effect only when the job trains a sharded parameter.

If FSDP holds only a frozen model, such as the teacher of a student in DDP, that model keeps the
script's mesh. Once FSDP trains anything, frozen parameters need the same replicas: scripts combine
them with trained ones, and their all-gathers should stay off the slow link. When ``fully_shard`` is
called, it is not yet known which case applies, so a group of frozen parameters may be sharded a
second time.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary
lazy from torch.distributed.tensor import DTensor, Replicate

from consensus_opt.worker.engine import Engine

type Construct = Callable[[Any, dict[str, Any]], None]
"""Calls ``FSDPParamGroup.__init__`` for a group with the given arguments, but with replicas."""
_SETTINGS = "modules", "mesh_info", "post_forward_mesh_info", "device", "offload_policy"
"""The arguments that a group keeps as attributes."""


class FrozenGroups:
    """The groups of frozen parameters that have no replicas yet; giving them some is collective."""

    def __init__(self) -> None:
        self._groups: Any = WeakIdKeyDictionary()  # its keys have the same order on all ranks

    def add(self, group: Any, construct: Construct) -> None:
        """Remember a group that has the script's mesh, and how to give it another."""
        self._groups[group] = construct

    def watch(self, modules: Iterable[Any]) -> None:
        """Follow the passes and loads of these modules, unless all their parameters are trained."""
        for module in modules:
            if not all(p.requires_grad for p in module.parameters()):
                module.register_forward_pre_hook(self._before_forward, prepend=True)
                module.register_load_state_dict_pre_hook(self._before_load)

    def replicate(self) -> None:
        """Shard all groups again, with replicas."""
        for group in list(self._groups):
            _shard_again(group, self._groups.pop(group))

    def prepare_step(self, optimizer: Optimizer) -> None:
        """Give an optimizer's parameters replicas, and also any state that it has made before."""
        parameters = Engine(optimizer).parameters()
        if set(map(id, parameters)).intersection(map(id, self._parameters())):
            self.replicate()
        for parameter in parameters:
            state = optimizer.state.get(parameter, {})
            state.update({key: _on_mesh_of(parameter, value) for key, value in state.items()})

    def _parameters(self) -> Iterator[Tensor]:
        return (sharded.sharded_param for group in self._groups for sharded in group.fsdp_params)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, module: Any, *_: object) -> None:
        """Notice unfrozen parameters before FSDP's own hook, and before they have gradients."""
        is_outermost = module._get_fsdp_state()._is_root is not False
        if is_outermost and any(p.requires_grad for p in self._parameters()):
            self.replicate()

    def _before_load(
        self, module: nn.Module, state: dict[str, Any], prefix: str, *_: object
    ) -> None:
        """Accept a rank's own file of shards, whether or not it was saved with replicas."""
        for name, parameter in module.named_parameters(prefix[:-1], remove_duplicate=False):
            if _lacks_replicas_of(parameter, state.get(name)):
                self.replicate()
            elif name in state:
                state[name] = _on_mesh_of(parameter, state[name])


@torch.inference_mode(False)
@torch.no_grad()
def _shard_again(group: Any, construct: Construct) -> None:
    """Replace a group's shards. The script and its optimizer keep their parameter objects."""
    group.reshard()
    earlier = group.fsdp_params
    wholes = [_unshard(sharded) for sharded in earlier]
    placements = {id(p): sharded.fsdp_placement for p, sharded in zip(wholes, earlier, strict=True)}
    settings = {name: getattr(group, name) for name in _SETTINGS}
    settings["mp_policy"] = earlier[0].mp_policy
    fresh = object.__new__(type(group))
    given = {"self": fresh, "params": wholes, "shard_placement_fn": lambda p: placements[id(p)]}
    construct(group, given | settings)
    for old, new in zip(earlier, fresh.fsdp_params, strict=True):
        new.mp_policy = old.mp_policy  # each parameter may have its own
        _take_over(old.sharded_param, new)
    for name in "fsdp_params", "mesh_info", "post_forward_mesh_info":
        setattr(group, name, getattr(fresh, name))
    if group._reset_sharded_params:  # FSDP itself does this only before the first forward pass
        group.lazy_init()


def _unshard(sharded: Any) -> nn.Parameter:
    """Put the whole parameter back into its modules, as it was before ``fully_shard``."""
    sharded.reset_sharded_param()
    sharded._post_load_hook_handle.remove()
    parameter = sharded.sharded_param
    if parameter.is_meta:
        values = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
    else:
        values = parameter.to(sharded.device).full_tensor().contiguous()
    whole = nn.Parameter(values, parameter.requires_grad)
    sharded._setattr_on_modules(whole)
    return whole


def _take_over(parameter: Any, sharded: Any) -> None:
    """Make an existing parameter object the one that holds this new shard."""
    parameter._local_tensor = sharded.sharded_param._local_tensor
    parameter._spec = sharded.sharded_param._spec
    parameter.grad = _on_mesh_of(parameter, parameter.grad)
    sharded.sharded_param = parameter
    sharded._setattr_on_modules(parameter)


def _lacks_replicas_of(tensor: Any, other: Any) -> bool:
    """Tell whether ``tensor`` is on a flat mesh and ``other`` on a hybrid mesh of the same size."""
    if not (hasattr(tensor, "placements") and hasattr(other, "placements")):
        return False
    mesh, hybrid = tensor.device_mesh, other.device_mesh
    return (mesh.ndim, hybrid.ndim, mesh.size()) == (1, 2, hybrid.size())


def _on_mesh_of(parameter: Any, value: Any) -> Any:
    """Return a value on its parameter's hybrid mesh; collective if the value has to be moved."""
    if not _lacks_replicas_of(value, parameter):
        return value
    mesh = parameter.device_mesh
    whole = value.to(mesh.device_type).full_tensor()
    everywhere = DTensor.from_local(whole, mesh, [Replicate(), Replicate()])
    return everywhere.redistribute(mesh, [Replicate(), *value.placements]).to(value.device)
