"""The prefix before real launchers. The other node is a namespace, whose ssh passes no variable."""

import re
import sys
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.common import launchers
from benchmarks.nodes.launch import HOSTS, write_ssh
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.prefix import RUN
from tests.support.preload import FRESH

MODULE = "tests.prefix.applications"
PYTHON = [sys.executable, "-m", MODULE]
BIN = Path(sys.executable).parent
START = "Training starts on 2 workers of 1 rank"
TOTALS = "Training with|Time: |Link: |Model: |Advice: "
PROFILE = "PATH HOME OMP_NUM_THREADS TORCH_EXTENSIONS_DIR DS_ACCELERATOR GLOO_SOCKET_IFNAME"
"""What a user's shell profile would set on each node."""
PDSH = """#!/bin/bash
while [[ $1 != -w ]]; do shift; done
hosts=$2 && shift 2 && number=0 && pids=()
for host in ${hosts//,/ }; do
    ssh "$host" "${@//%n/$number}" & pids+=($!)
    number=$((number + 1))
done
for pid in "${pids[@]}"; do wait "$pid" || exit; done
"""


def output_of(*line: object, **variables: str) -> str:
    return launchers.execute([*map(str, line)], 400, FRESH | variables).checked().output


def lines_of(output: str) -> dict[str, str]:
    """Return the package's lines in each case of an application, without the summaries."""
    _, *parts = re.split(r"case: (.+)", output)
    said = (re.findall(rf"consensus_opt: (?!{TOTALS})(.+)", text) for text in parts[1::2])
    return dict(zip(parts[::2], map("\n".join, said), strict=True))


def names_the_package(file: Path) -> bool:
    with zipfile.ZipFile(file) as archive:
        pickles = [name for name in archive.namelist() if name.endswith(".pkl")]
        return any(b"consensus" in archive.read(name) for name in pickles)


@pytest.fixture
def on_first_node(as_root: None, tmp_path: Path) -> Iterator[Callable[..., str]]:  # noqa: F811
    with network.cluster(2, 1e9) as nodes:
        (inner := tmp_path / "inner").mkdir()
        variables = write_ssh(inner, nodes)
        kept = " ".join(f'{name}="${name}"' for name in (*PROFILE.split(), "NAMESPACES"))
        ssh = f'#!/bin/bash\nexec env -i {kept} {inner}/ssh "$@"\n'
        for name, text in ("ssh", ssh), ("pdsh", PDSH):
            (tmp_path / name).write_text(text)
            (tmp_path / name).chmod(0o755)
        (tmp_path / "hosts").write_text("".join(f"{host} slots=1\n" for host in HOSTS))
        enter = "ip", "netns", "exec", nodes[0], "unshare", "--uts", "bash", "-c"
        begin = f'hostname {HOSTS[0]}; PATH={tmp_path}:$PATH; exec "$@"', "-"
        yield lambda *line: output_of(*enter, *begin, *line, **variables)


def test_spawned_ranks_log_once_and_pickle_a_plain_wrapper(tmp_path: Path) -> None:
    output = output_of(
        *RUN, "--method=quantized_gradients(bits=8)", "--", *PYTHON, "spawn", tmp_path
    )
    start, ending, _, link, _ = re.findall("consensus_opt: (.+)", output)
    assert start == (
        f"{START} (backend gloo) with quantized_gradients(bits=8). "
        "The workers send their gradients in 8 bits."
    )
    assert "ended at step 3. Its method was quantized_gradients(bits=8)." in ending
    assert link.endswith("of DDP's 397 kB.")
    assert not names_the_package(tmp_path / "wrapper0.pt")


def test_trainer_and_lightning_in_forked_ranks_save_their_own_checkpoints(tmp_path: Path) -> None:
    output = output_of(*RUN, *PYTHON, "fork", tmp_path)
    start, _, time, _, _ = re.findall("consensus_opt: (.+)", output)
    assert START in start
    assert f"{4 + 2 + 3 + 3} steps took" in time
    names = "prefixed.ckpt own.ckpt checkpoint-4/optimizer.pt checkpoint-4/training_args.bin"
    assert not any(names_the_package(tmp_path / name) for name in names.split())


@pytest.mark.horovod
def test_horovodrun_takes_it_to_another_node(
    on_first_node: Callable[..., str], tmp_path: Path
) -> None:
    options = "--gloo -np 2 --network-interface eth0 --disable-cache --start-timeout 300"
    launcher = BIN / "horovodrun", *options.split(), "--hostfile", tmp_path / "hosts"
    said = lines_of(on_first_node(*RUN, *launcher, *PYTHON, "horovod", tmp_path))
    assert said["own compression"].startswith("Nothing is quantized under Horovod: compression is")
    assert said["Adasum"].startswith("Nothing is quantized under Horovod: op is")
    assert said["fp16"].startswith(START)
    assert said["resume"].startswith(START)
    assert not names_the_package(tmp_path / "optimizer.pt")


@pytest.mark.horovod
def test_a_rank_may_skip_backward_before_any_collective_of_horovod(tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    assert START in output_of(*RUN, *launcher, *PYTHON, "uneven_horovod", tmp_path)


@pytest.mark.deepspeed
def test_deepspeed_takes_it_to_another_node(
    on_first_node: Callable[..., str], tmp_path: Path
) -> None:
    options = "--no_local_rank", "--master_addr", HOSTS[0], "--hostfile", tmp_path / "hosts"
    line = *RUN, BIN / "deepspeed", *options, "--module", MODULE, "deepspeed", tmp_path
    said = lines_of(on_first_node(*line))
    assert re.match("Nothing is quantized under DeepSpeed: .*'offload_optimizer'", said["refused"])
    assert re.match("Nothing is quantized under DeepSpeed: .*sparse gradients", said["sparse"])
    assert re.match("Nothing is quantized .*tp_model_init", said["tensor parallelism"])
    assert said["disabled"].endswith('because the block says "enabled": false.')
    for name in "dict", "path", "DDP beside an engine", "Accelerate", "Trainer":
        assert said[name].startswith(f"{START} (backend gloo) with quantized_gradients.")
    assert re.search(r"with dppf.* Step 30 averages the workers\.", said["block"])
    assert "worker 0's" not in said["block"]
    assert re.search(r"with dppf.* Step 4 averages", said["Trainer with a block"])
    assert not names_the_package(tmp_path / "trainer" / "checkpoint-4" / "training_args.bin")


@pytest.mark.mpi
def test_open_mpi_takes_it_to_another_node(
    on_first_node: Callable[..., str], tmp_path: Path
) -> None:
    launcher = "mpirun", "-n", 2, "--hostfile", tmp_path / "hosts", "-x", "HOME"
    show = "echo $(hostname) $PYTHON_CONSENSUS_OPT $(basename ${PYTHONPATH%%:*})"
    shown = on_first_node(*RUN, "--total-steps=8", *launcher, "sh", "-c", show).splitlines()
    assert {f"{host} replica-size=auto,total-steps=8 site" for host in HOSTS} <= {*shown}


@pytest.mark.mpi
@pytest.mark.horovod
def test_horovod_names_a_rank_without_the_prefix(tmp_path: Path) -> None:
    stall = {"HOROVOD_STALL_CHECK_TIME_SECONDS": "2", "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": "3"}
    program = [*PYTHON, "lacking", str(tmp_path)]
    line = ["mpirun", "-n", "1", *RUN, *program, ":", "-n", "1", *program]
    ended = launchers.execute(line, 400, FRESH | stall)
    assert ended.status
    assert re.search(r"1!?: \[allreduce.consensus_opt", ended.output)
    assert "listed as missing did not start with consensus-opt run" in ended.output
