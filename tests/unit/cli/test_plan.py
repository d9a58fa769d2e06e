"""``plan --nodes``: its verdicts against hand calculations, and its lines as they stand."""

import json
import re
import shlex
from collections.abc import Callable
from dataclasses import replace
from textwrap import dedent

import pytest
import torch

from consensus_opt import Method, low_rank_gradients, quantized_gradients
from consensus_opt.cli import main, units
from consensus_opt.cli.advice import advise
from consensus_opt.cli.cluster import Cluster
from consensus_opt.prefix.options import read_method

PARAMS = 10**8


def cluster(link: float, nodes: int = 2, gpus: int = 8, engine: str = "torch") -> Cluster:
    """Between two of its nodes, an all-reduce of fp32 gradients takes `link` seconds."""
    return Cluster(nodes, gpus, 4 * PARAMS / link, 0.0, engine)


def code(text: str) -> str:
    return dedent("\n".join(re.findall(r"^    .*", text, re.M)))


@pytest.mark.parametrize(
    ("where", "verdict"),
    [
        (cluster(4, nodes=1), "Stay with DDP: all ranks are on one node"),
        (cluster(0.25), "Stay with DDP: nothing"),
        (cluster(0.8), "Stay with DDP, and send gradients in fp16"),
        (cluster(2), "Use quantized_gradients():"),
        (cluster(4), "Use quantized_gradients():"),
        (cluster(10), "Use low_rank_gradients():"),
        (cluster(48), "Use low_rank_gradients():"),
        (cluster(4, engine="horovod"), "Use quantized_gradients():"),
        (cluster(0.25, engine="mpi"), "Use quantized_gradients():"),
        (cluster(10, engine="horovod"), "Use low_rank_gradients():"),
        (cluster(10, engine="mpi"), "Use low_rank_gradients():"),
        (cluster(4, engine="deepspeed"), "Use quantized_gradients():"),
        (cluster(0.8, engine="horovod"), "Stay with Horovod's all-reduce, and send gradients in"),
        (cluster(0.25, engine="deepspeed"), "Use quantized_gradients():"),
        (cluster(0.1, engine="deepspeed"), "Stay with DeepSpeed's all-reduce: nothing"),
        (cluster(4, nodes=1, engine="mpi"), "Stay with MPI's all-reduce: all ranks"),
    ],
)
def test_the_simplest_fast_option_is_recommended(where: Cluster, verdict: str) -> None:
    shown = advise(where, PARAMS, 1.0)
    (only,) = re.findall(r"^(?:Use|Stay with) .*", shown, re.M)
    assert only.startswith(verdict)
    assert ("DDP" in shown) == (where.engine == "torch")


def said(where: Cluster) -> str:
    return " ".join(advise(where, PARAMS, 1.0).split())


def test_low_rank_gradients_come_with_what_their_bytes_depend_on() -> None:
    assert "1/20 of fp32" in said(cluster(10))
    assert "1/20 of fp32" not in said(cluster(4))


@pytest.mark.parametrize("engine", ["torch", "mpi"])
@pytest.mark.parametrize(("link", "method"), [(4, quantized_gradients), (10, low_rank_gradients)])
def test_the_lines_give_the_method(engine: str, link: int, method: Callable[[], Method]) -> None:
    model = torch.nn.Linear(2, 1)
    script = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1)}
    exec(lines := code(advise(cluster(link, engine=engine), PARAMS, 1.0)), script)
    assert script["optimizer"].method == method()
    assert 'replica_size="node"' in lines
    assert len(lines.splitlines()) == 2, "released programs pick out the import and the assignment"


@pytest.mark.parametrize(
    ("link", "method"), [(4, "quantized_gradients"), (10, "low_rank_gradients")]
)
def test_the_json_block_gives_the_method(link: float, method: str) -> None:
    block = json.loads("{" + code(advise(cluster(link, engine="deepspeed"), PARAMS, 1.0)) + "}")
    assert block == {"consensus": {"method": method, "replica_size": "node"}}


def test_horovod_gets_quantized_gradients_as_its_method() -> None:
    lines = code(advise(cluster(4, engine="horovod"), PARAMS, 1.0))
    assert "from consensus_opt import quantized_gradients\n" in lines
    assert "hvd.DistributedOptimizer(optimizer, method=quantized_gradients(), model=" in lines


def test_an_all_reduce_takes_the_time_of_the_ring_algorithm() -> None:
    ring = Cluster(64, 1, 1.25e9, 50e-6)  # 126 latencies, and 126/64 of the model
    assert ring.all_reduce(102_400_000) == pytest.approx(0.0063 + 0.16128)
    assert replace(ring, nodes=1).all_reduce(102_400_000) == 0


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ("--bandwidth 1Gbit", "Use low_rank_gradients()"),
        ("--bandwidth 10Gbit --cpu", "Use quantized_gradients()"),
        ("--bandwidth 25Gbit", "Stay with DDP, and send gradients in fp16"),
        ("--bandwidth 100Gbit", "Stay with DDP: nothing"),
    ],
)
def test_resnet_50_stays_with_its_all_reduce_on_a_fast_link(
    changes: str, verdict: str, capsys: pytest.CaptureFixture[str]
) -> None:
    line = f"plan --nodes 8 --gpus 8 --params 25.6M --step-time 70ms --optimizer SGD {changes}"
    assert main(line.split()) == 0
    assert f"\n{verdict}" in capsys.readouterr().out


@pytest.mark.parametrize(
    "where",
    [cluster(4), cluster(10, engine="horovod"), cluster(48, engine="deepspeed"), cluster(300)],
)
def test_the_prefix_names_the_recommended_method(where: Cluster) -> None:
    shown = advise(where, PARAMS, 1.0)
    (recommended,) = re.findall(r"^Use (.*?):", shown, re.M)
    (line,) = re.findall(r"^\$ consensus-opt run --method (.*) -- COMMAND$", shown, re.M)
    (method,) = shlex.split(line)
    assert read_method(method) == read_method(recommended)


@pytest.mark.parametrize("where", [cluster(0.8), cluster(10, engine="mpi")])
def test_there_is_no_prefix_where_it_would_have_no_effect(where: Cluster) -> None:
    assert "consensus-opt run" not in advise(where, PARAMS, 1.0)


def bounds(where: Cluster, params: int = PARAMS, step: float = 1.0) -> dict[str, float]:
    """Return the last column of the table, by the first."""
    rows = re.findall(
        r"^(\S.*?)  .* (\S+ \w+)$", advise(where, params, step).split("\n\n")[1], re.M
    )
    return {name: units.duration(text.replace(" ", "")) for name, text in rows[1:]}


@pytest.mark.parametrize(
    ("where", "seconds"),
    [
        (cluster(0.5), [1, 1, 1, 1.1]),
        (cluster(16), [16.33, 8.33, 2.46, 1.13]),
        (cluster(16, nodes=4), [24.33, 12.33, 3.52, 1.53]),
        (cluster(40), [40.33, 20.33, 5.65, 2.33]),
        (cluster(4, engine="mpi"), [5, 1, 1.1]),
        (cluster(4, engine="deepspeed"), [5, 3, 1, 1.1]),
    ],
)
def test_a_bound_is_bytes_over_bandwidth_less_what_can_overlap(
    where: Cluster, seconds: list[float]
) -> None:
    assert list(bounds(where).values()) == pytest.approx(seconds, rel=0.005)
    assert "These are bounds, and no predictions" in said(where)


def test_no_step_is_shorter_than_the_round_trip() -> None:
    where = replace(cluster(10), latency=2.0)
    assert min(bounds(where).values()) > 4
    assert "round trip of 4 s, each step waits for at least 4 s" in said(where)
    horovod = replace(where, latency=0.1, engine="horovod")
    assert "round trip" not in said(horovod)
    assert "waits for at least 2.8 s" in said(replace(horovod, nodes=4, through_horovod=True))
