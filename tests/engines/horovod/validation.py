"""An elastic job that loses a worker "inside" ``eval()`` or "after" it, as its argument says."""

import os
import sys
from typing import Any

import consensus_opt.integrations.horovod as hvd
from consensus_opt import diloco
from tests.engines.horovod.rank import usual, wrap
from tests.support.problems import flat, same, train


@hvd.elastic.run
def epochs(state: Any) -> None:
    model, optimizer, host = state.model, state.optimizer, os.environ["HOROVOD_HOSTNAME"]
    while state.epoch < 3:
        if state.mean is not None:
            assert same(flat(model), state.mean)
        optimizer.train()
        train(model, optimizer, range(3), hvd.rank())
        dies = (state.epoch, host) == (1, "127.0.0.1")
        if dies and sys.argv[1] == "inside":
            optimizer.transport.start_sum = lambda _: os._exit(1)
        optimizer.eval()
        if dies:
            os._exit(1)
        hvd.allreduce(flat(model), name="score")
        state.epoch, state.mean = state.epoch + 1, flat(model)
        state.commit()
    print(f"{hvd.size()} worker ends at step {optimizer.clock}")


if __name__ == "__main__":
    hvd.init()
    net, inner = usual()
    epochs(hvd.elastic.TorchState(net, wrap(inner, diloco(2)), epoch=0, mean=None))
