"""Makes a DeepSpeed engine for one worker, from a configuration with a ``"consensus"`` block."""

from collections.abc import Callable
from typing import Any
from warnings import warn

import torch.distributed as dist
from torch import nn

from consensus_opt.backends.detect import refuse_to_train_alone
from consensus_opt.engines.deepspeed import block, library, own_saves, patches
from consensus_opt.engines.deepspeed import config as configuration
from consensus_opt.engines.deepspeed.checkpoints import Checkpoints
from consensus_opt.engines.deepspeed.needs import Needs, needs_of
from consensus_opt.engines.deepspeed.optimizer import EngineOptimizer
from consensus_opt.engines.deepspeed.replica import Replica
from consensus_opt.methods import Method
from consensus_opt.optimizer.schedulers import scheduled_steps
from consensus_opt.patching import patched

_ATTRIBUTE = "_consensus_opt"


def initialize(
    args: Any = None,
    model: nn.Module | None = None,
    optimizer: Any = None,
    model_parameters: Any = None,
    training_data: Any = None,
    lr_scheduler: Any = None,
    distributed_port: int = 29500,
    mpu: Any = None,
    dist_init_required: bool | None = None,
    collate_fn: Callable[..., Any] | None = None,
    config: Any = None,
    mesh_param: Any = None,
    config_params: Any = None,
) -> tuple[Any, Any, Any, Any]:
    """Create an engine as ``deepspeed.initialize`` does, with the same arguments; collective.

    After ``import consensus_opt``, DeepSpeed's own ``initialize`` reads the block too. This one
    also requires the block.

    Raises:
        ImportError: If DeepSpeed is not installed, older than 0.19, or lacks a name that is used.
        ValueError: If the arguments or the configuration ask for what cannot work here.

    Note:
        The ``"consensus"`` block of the configuration names a ``"method"``. Its further keys are
        the method's arguments, and ``"replica_size"``, ``"total_steps"``, ``"timeout"``,
        ``"broadcast"`` and ``"telemetry"`` as for ConsensusOptimizer. The last may also be the path
        of a file.
    """
    return start(dict(locals()))


def start(
    arguments: dict[str, Any],
    *,
    choose: Callable[[Method, dict[str, Any], dict[str, Any]], Method] | None = None,
    _is_scripts_own: bool = True,
) -> tuple[Any, Any, Any, Any]:
    """Run ``initialize`` with its arguments by name; DeepSpeed's own is redirected here.

    ``choose`` gets the block's method, the arguments and the configuration, and returns the method
    to take. ``_is_scripts_own`` is False if ``consensus-opt run`` has added the block.
    """
    library.import_deepspeed()
    config = block.read_config(arguments)
    if block.is_disabled(config):
        return _plain_engine(arguments, config)
    if arguments.get("optimizer") is None and block.at(config, "optimizer.type") is None:
        if block.BLOCK in config:
            warn(
                "there is no optimizer, so this engine can only evaluate, and the 'consensus' "
                'block is not used; to train, pass optimizer= or write "optimizer": {"type": ...}',
                stacklevel=3,
            )
        return _plain_engine(arguments, config)
    library.check_version()
    method, options = block.consensus(config)
    arguments = _checked(arguments, config)
    method = method if choose is None else choose(method, arguments, config)
    needs = needs_of(method)
    needs.check(config, arguments["model"])
    carried = own_saves.take_carried(arguments["optimizer"])
    engine = _worker_engine(arguments, config, needs, options.pop("replica_size", None))
    sharded = engine.zero_optimization() or configuration.expert_ranks(engine.module) > 1
    transport, shards = engine.mpu.transports(sharded, options.pop("timeout", None))
    dist.barrier()  # a rank that raises below would close groups to which others still connect
    consensus = EngineOptimizer(
        engine, method, transport, shards, _is_scripts_own=_is_scripts_own, **options
    )
    if steps := scheduled_steps(engine.lr_scheduler, steps_every_batch=True):
        consensus.expect_steps(steps)
    setattr(engine, _ATTRIBUTE, consensus)
    Checkpoints(engine, consensus)
    own_saves.OwnSaves(engine, consensus).load(carried)
    patches.share_writes(engine, consensus)
    patches.count_steps(engine, consensus)
    patches.count_whole_job(engine, transport.size)
    patches.scale_loss(engine)
    patches.report_losses(engine, consensus)
    patches.write_metrics(engine, consensus)
    if arguments.get("training_data") is not None:
        engine.training_dataloader = engine.deepspeed_io(arguments["training_data"])
    return engine, engine.optimizer, engine.training_dataloader, engine.lr_scheduler


def consensus_of(engine: Any) -> EngineOptimizer:
    """Return the ConsensusOptimizer of an engine that ``initialize`` created.

    Raises:
        TypeError: If the engine was created without the block.

    Note:
        ``with consensus_of(engine).averaged():`` evaluates the mean model, at every ZeRO stage.
    """
    found = vars(engine).get(_ATTRIBUTE) if hasattr(engine, "__dict__") else None
    if not isinstance(found, EngineOptimizer):
        raise TypeError(
            f"{type(engine).__name__} has no consensus; pass the engine that "
            'deepspeed.initialize(...) returned for a configuration with a "consensus" block'
        )
    return found


def _checked(arguments: dict[str, Any], config: dict[str, Any]) -> dict[str, Any]:
    """Check the arguments, and return them with the optimizer created."""
    optimizer = arguments.get("optimizer")
    parameters = arguments.get("model_parameters")
    configuration.check_model(*map(arguments.get, ("model", "mpu", "mesh_param")))
    if callable(optimizer):  # its class decides settings of the engine, so it cannot wait
        parameters = list(parameters or arguments["model"].parameters())
        optimizer = optimizer(parameters)
    configuration.check_optimizer(optimizer, arguments.get("lr_scheduler"), config)
    return arguments | {"optimizer": optimizer, "model_parameters": parameters}


def _worker_engine(
    arguments: dict[str, Any], config: dict[str, Any], needs: Needs, size: int | None
) -> Any:
    """Return an engine that trains on the ranks of this worker alone."""
    model = arguments["model"]
    library.init_distributed(arguments)
    refuse_to_train_alone()
    world = dist.get_world_size()
    size = configuration.replica_size(config, size, world, configuration.expert_ranks(model))
    block.consensus(config, workers=world // size)  # raises if the topology does not fit
    config = configuration.engine_config(config, world // size, arguments["optimizer"])
    if size < world:
        needs.set_defaults(config, model, size)
    replica = Replica(size, on_host=configuration.offloads_optimizer(config))
    data_first = bool(config.get("use_data_before_expert_parallelism"))
    replica.place_experts(configuration.expert_sizes(model), data_first)
    with replica.activated():
        replica.reshard(model, config)
        engine = _plain_engine(arguments | {"mpu": replica, "training_data": None}, config)[0]
    patches.check_names(engine)
    for name in set(patches.INSIDE_REPLICA).intersection(dir(engine)):
        setattr(engine, name, replica.activated()(getattr(engine, name)))
    return engine


def _plain_engine(arguments: dict[str, Any], config: dict[str, Any]) -> tuple[Any, Any, Any, Any]:
    """Call DeepSpeed's ``initialize`` with this configuration, without the block."""
    config = {key: value for key, value in config.items() if key != block.BLOCK}
    deepspeed = library.import_deepspeed()
    # The handler of consensus-opt run would take this call for the script's, and add a block again.
    with block.only_config(arguments), patched(block, handler=None):
        return tuple(deepspeed.initialize(**arguments | {"config": config}))
