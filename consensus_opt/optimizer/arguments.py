"""Checks of the arguments of ``ConsensusOptimizer``."""

from typing import Any

from torch import nn

from consensus_opt.methods.method import Method
from consensus_opt.rounds.extensions.quasi_global_momentum import check_momentum
from consensus_opt.transports.transport import Transport


def check_kinds(
    optimizer: object,
    method: object,
    model: object,
    transport: object,
    shards: object,
    replica_size: object,
) -> None:
    """Raise ``TypeError`` where an argument is of the wrong kind, or does not go with another."""
    needed = ("step", "zero_grad", "param_groups", "state_dict", "load_state_dict")
    missing = [name for name in needed if not hasattr(optimizer, name)]
    if missing:
        raise TypeError(
            f"optimizer is {type(optimizer).__name__} and lacks {', '.join(missing)}; an optimizer "
            f"has {', '.join(needed)}; pass the optimizer object, not its class or its parameters"
        )
    check_method(method, optimizer)
    if model is not None and not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, and is {model!r}; write model=model")
    for name, value in (("transport", transport), ("shards", shards)):
        if value is not None and not isinstance(value, Transport):
            raise TypeError(
                f"{name} must be a Transport, and is {value!r}; write {name}="
                "TorchTransport(group) or leave it out"
            )
    if transport is not None and replica_size is not None:
        raise TypeError(
            f"replica_size is {replica_size!r}, and transport={transport!r} says which ranks are a "
            "worker; leave one out, or write transport=HierarchicalTransport(inside, across)"
        )
    if shards is not None and transport is None:
        raise TypeError(
            f"shards is {shards!r}, and transport is not given; say which ranks hold the same "
            "shard of the other replicas; write transport=TorchTransport(group)"
        )


def check_method(method: object, optimizer: Any) -> None:
    """Raise unless this is a ``Method`` that the optimizer can take."""
    if not isinstance(method, Method):
        raise TypeError(
            f"method must be a Method, and is {method!r}; write for example local_sgd(period=4), "
            "gossip_sgd('ring') or dppf()"
        )
    if method.state == "quasi_global":
        check_momentum(optimizer.param_groups)
