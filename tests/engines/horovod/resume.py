"""An elastic script resumes with as many workers as have saved, and may get no warning."""

import copy
import os
import warnings
from typing import Any
from unittest.mock import patch

import torch

import consensus_opt.integrations.horovod as hvd
from consensus_opt import controlled_streaming
from tests.support.launchers import report
from tests.support.problems import mlp, train


def half(saved: Any = None) -> tuple[Any, Any]:
    model = mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with patch.dict(os.environ, HOROVOD_ELASTIC="1"):  # so it connects only in its first step
        optimizer = hvd.DistributedOptimizer(inner, method=controlled_streaming(), model=model)
    if saved is not None and hvd.rank() == 0:
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
    hvd.elastic.TorchState(model, optimizer).sync()
    train(model, optimizer, range(4), hvd.rank())
    optimizer.eval()
    return optimizer, copy.deepcopy((model.state_dict(), optimizer.state_dict()))


def main() -> None:
    hvd.init()
    _, saved = half()
    with warnings.catch_warnings(record=True, action="always") as caught:
        resumed, _ = half(saved)
    told = [str(each.message) for each in caught if issubclass(each.category, UserWarning)]
    report(hvd.rank(), (resumed.transport.size, resumed.clock, told))
    hvd.barrier()


if __name__ == "__main__":
    main()
