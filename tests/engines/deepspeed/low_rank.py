"""A worker that trains with ``low_rank_gradients()`` at each stage, on two nodes of two ranks."""

from typing import Any

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.utils import safe_get_full_fp32_param

from consensus_opt.integrations.deepspeed import consensus_of
from tests.engines.deepspeed.jobs import OFFLOAD
from tests.support.given_link import methods_of
from tests.support.launchers import report
from tests.support.low_rank_gradients import batch, flat, held_out_loss, network

STEPS, OVERFLOW = 24, 14
CASES = {
    "stage 0": (0, torch.float32, False),
    "stage 1": (1, torch.float32, False),
    "stage 2 in bf16": (2, torch.bfloat16, False),
    "stage 3": (3, torch.float32, False),
    "stage 1 offloaded": (1, torch.float32, True),
    "stage 2 offloaded in bf16": (2, torch.bfloat16, True),
    "stage 3 offloaded in bf16": (3, torch.bfloat16, True),
}
"""The stage, the dtype, and whether the optimizer is offloaded."""
_FACTORS = {"method": "low_rank_gradients", "share": 1.5, "replica_size": 2}
"""Control would send the narrow shards of stage 3 in 4 bits."""


def train(
    stage: int, dtype: torch.dtype, offloads: bool, block: Any = _FACTORS, steps: int = STEPS
) -> dict[str, Any]:
    net, rank, records = network(), dist.get_rank(), []
    zero = {"stage": stage, "stage3_param_persistence_threshold": 1000, "reduce_bucket_size": 4096}
    config = {
        "train_micro_batch_size_per_gpu": 64,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 0.05,
        "bf16": {"enabled": dtype == torch.bfloat16, "check_grad_overflow": True},
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": zero | (OFFLOAD["zero"] if offloads else {}),
        "consensus": block,
    }
    optimizer = torch.optim.AdamW(net.parameters(), 0.003)
    engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)
    consensus_of(engine).workers.monitor.sinks = [records.append]
    norms = []
    for step in range(steps):
        for number in range(2):
            x, y = batch(rank, 2 * step + number)
            loss = (engine(x.to(dtype)).float() - y).square().mean()
            overflows = stage == 2 and (rank, step) == (3, OVERFLOW)
            engine.backward(loss * torch.inf if overflows else loss)
            engine.step()
        norms.append(float(engine.get_global_grad_norm() or 0))

    same_input = batch(0, 0)[0].to(dtype)
    outputs = engine(same_input)
    engine.backward(outputs.float().mean())  # half a step, which changes no weight
    in_training = outputs.detach()
    with torch.no_grad():
        engine.eval()
        in_evaluation = engine(same_input)
    weights = flat(safe_get_full_fp32_param(p) if stage else p for p in net.parameters())
    trained = network()
    torch.nn.utils.vector_to_parameters(weights, trained.parameters())
    engine.destroy()
    return {
        "weights": weights,
        "norms": norms,
        "skipped": engine.skipped_steps,
        "in training": in_training,
        "in evaluation": in_evaluation,
        "loss": held_out_loss(trained),
        "bytes": records[-1].bytes_sent,
        "methods": methods_of(records),
    }


if __name__ == "__main__":
    deepspeed.init_distributed("gloo")
    report(dist.get_rank(), {name: train(*case) for name, case in CASES.items()})
