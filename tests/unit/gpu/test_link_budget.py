"""``max_bytes="link"`` on the simulated GPU, whose times are exact."""

import pytest

from consensus_opt import RoundRecord, controlled_streaming
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.cluster import LATENCY, Steps, time_host_messages, train
from tests.unit.gpu.test_budgets import STEP, Job

PARAMS, BANDWIDTH = 1 << 22, 4e5
"""The whole model would take several steps."""


def on_a_slow_link(_: int, nodes: int, backend: str) -> list[tuple[Steps, RoundRecord]]:
    job = Job(nodes, backend)
    records: list[RoundRecord] = []
    method = controlled_streaming(share=1, max_bytes="link")
    optimizer = job.wrap([(PARAMS,)], method, telemetry=records.append)
    found = []
    for bandwidth in BANDWIDTH, BANDWIDTH / 4:
        job.set_speed(optimizer.transport.across, bandwidth / 8, LATENCY)
        time_host_messages(job.gpu, optimizer.transport.across, LATENCY, bandwidth / 8)
        steps = train(job.gpu, job.ddp, [optimizer], warm_up=12, steps=3)
        found.append((steps, records[-1]))
    return found


@pytest.mark.parametrize(
    ("nodes", "backend"), [(2, "like_nccl"), (4, "like_nccl"), (2, "like_gloo")]
)
def test_the_link_is_measured_and_filled_without_a_wait(nodes: int, backend: str) -> None:
    (found,) = run_ranks(1, on_a_slow_link, nodes, backend)
    for bandwidth, (steps, record) in zip((BANDWIDTH, BANDWIDTH / 4), found, strict=True):
        assert record.bandwidth == pytest.approx(bandwidth, rel=0.1)
        assert record.round_trip == pytest.approx(LATENCY, rel=0.1)
        hidden = bandwidth * (0.8 * STEP - (1 if nodes == 2 else 2) * LATENCY)
        assert 8 * record.bytes_sent == pytest.approx(hidden, rel=0.15)
        assert STEP <= steps.seconds <= 0.41
        # Inside a node, gloo's all-gather of one-bit messages has to go through the host.
        assert steps.most("host wait", "training") == (backend == "like_gloo")
        assert steps.most("blocking message", "training") == 0
        assert not steps.races
