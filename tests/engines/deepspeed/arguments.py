"""What each rank runs in the tests of what DeepSpeed's initialize() may be given.

Results are what the engine did; what it should have done is in test_deepspeed.py.
"""

import json
import warnings
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from consensus_opt.integrations.deepspeed import consensus_of, initialize
from tests.engines.deepspeed.rank import STEPS, config, error, make, masters, rank, sgd, train
from tests.support.launchers import Checks
from tests.support.problems import mlp

CHECKS = Checks()


@CHECKS.add
def ways_to_an_optimizer(folder: Path) -> dict[str, Any]:
    """The same training, however the optimizer, the model and the configuration are given."""
    named = config(
        optimizer={"type": "SGD", "params": {"lr": 0.1, "momentum": 0.9, "nesterov": True}},
        scheduler={"type": "WarmupLR", "params": {"warmup_num_steps": 4}},
    )
    file = folder / f"config_{rank()}.json"
    file.write_text(json.dumps(named))
    model, arguments = mlp(), Namespace(deepspeed_config=str(file), local_rank=rank())
    by_name = initialize(args=arguments, model=model)
    a_callable, a_file = mlp(), mlp()
    scheduled = config(scheduler=named["scheduler"])
    by_callable = initialize(model=a_callable, optimizer=sgd, config=scheduled)
    by_file = initialize(model=a_file, optimizer=sgd(a_file.parameters()), config=str(file))
    return {
        "kept": arguments.deepspeed_config == str(file),
        "returned": by_name[1] is by_name[0].optimizer and by_name[3] is by_name[0].lr_scheduler,
        "weights": [
            masters(train(engine, range(STEPS))) for engine, *_ in (by_name, by_callable, by_file)
        ],
    }


@CHECKS.add
def r144(folder: Path) -> dict[str, Any]:
    class Unknown(torch.optim.SGD):
        pass

    model = mlp()
    return {
        "torch's own": masters(train(make(1), range(2))),
        "by a callable": masters(
            train(initialize(model=mlp(), optimizer=sgd, config=config(1))[0], range(2))
        ),
        "told not to": error(lambda: make(1, zero_allow_untested_optimizer=False)),
        "unknown": error(
            lambda: initialize(
                model=model, optimizer=Unknown(model.parameters(), lr=0.1), config=config(1)
            )
        ),
    }


@CHECKS.add
def r146(folder: Path) -> dict[str, Any]:
    model = mlp()
    scheduler = torch.optim.lr_scheduler.StepLR(sgd(model.parameters()), 1, 0.5)
    named = config(optimizer={"type": "SGD", "params": {"lr": 0.1}})
    refused = error(lambda: initialize(model=model, lr_scheduler=scheduler, config=named))
    engine, _, _, made = initialize(
        model=model,
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5),
        config=named,
    )
    train(engine, range(2))
    outside = torch.optim.lr_scheduler.StepLR(consensus_of(engine), 1, 0.5)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(engine, range(2))
        outside.step()
    return {
        "refused": refused,
        "lr": engine.get_lr(),
        "same": made is engine.lr_scheduler,
        "warned": [str(each.message) for each in caught if "scheduler" in str(each.message)],
    }


@CHECKS.add
def r151(folder: Path) -> dict[str, Any]:
    engine = make()
    return {
        "backend": dist.get_backend(),
        "device": str(engine.device),
        "world": dist.get_world_size(),
        "transport": type(consensus_of(engine).transport).__name__,
        "workers": consensus_of(engine).transport.size,
    }


@CHECKS.add
def shares_data(folder: Path) -> dict[str, Any]:
    data = [(torch.full((6,), float(i)), i) for i in range(32)]
    model = mlp()
    engine, _, loader, _ = initialize(
        model=model,
        optimizer=sgd(model.parameters()),
        training_data=data,  # type: ignore[arg-type]
        config={**config(), "train_batch_size": 16, "train_micro_batch_size_per_gpu": 4},
    )
    own = [int(i) for _, labels in loader for i in labels]
    test = engine.deepspeed_io(data, route="eval", num_local_io_workers=0)
    return {
        "seen": own,
        "evaluated": [int(i) for _, labels in test for i in labels],
        "batch": [engine.train_batch_size(), engine.train_micro_batch_size_per_gpu()],
    }


@CHECKS.add
def other_models(folder: Path) -> dict[str, Any]:
    """Ranks that disagree hear of it, all of them."""
    model = nn.Linear(6, 3 + (rank() == 1))
    return {
        "refused": error(
            lambda: initialize(model=model, optimizer=sgd(model.parameters()), config=config())
        )
    }
