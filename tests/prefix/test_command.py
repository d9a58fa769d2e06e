"""What the prefix does to a command that does not train."""

import ast
import os
import signal
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from consensus_opt.cli import main
from consensus_opt.prefix import command as run_command
from tests.prefix import RUN

SHOW = "import os, sys; print(*(os.environ[name] for name in sys.argv[1:]))"


def run(*words: object, **variables: str) -> subprocess.CompletedProcess[str]:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHONPATH", "NCCL"))}
    line = [*RUN, *map(str, words)]
    return subprocess.run(line, env=kept | variables, capture_output=True, text=True, timeout=200)


def test_the_command_takes_the_place_of_the_prefix() -> None:
    """So it gets the signals, and its end is the prefix's."""
    script = "trap 'exit 7' TERM; echo $$; while true; do sleep 0.05; done"
    with subprocess.Popen([*RUN, "sh", "-c", script], stdout=subprocess.PIPE) as process:
        assert int(process.stdout.readline()) == process.pid
        process.terminate()
        assert process.wait(60) == 7
    assert run("sh", "-c", "kill -PIPE $$").returncode == -signal.SIGPIPE  # Python ignores it


def test_options_after_the_command_are_its_own() -> None:
    assert run("echo", "--method", "3", "--", "--help").stdout == "--method 3 -- --help\n"


def test_the_inner_of_two_prefixes_wins() -> None:
    inner = *RUN, "--replica-size=2", sys.executable, "-c", SHOW
    shown = run(
        "--total-steps=8", "--", *inner, "PYTHON_CONSENSUS_OPT", "PYTHONPATH", PYTHONPATH="/own"
    )
    assert shown.stdout == f"replica-size=2 {run_command._SITE}:/own\n"


def test_the_check_of_identical_workers_can_be_turned_off() -> None:
    shown = run("--no-check-identical", "printenv", "PYTHON_CONSENSUS_OPT")
    assert shown.stdout == "replica-size=auto,check-identical=no\n"


def test_the_launch_order_of_nccl_is_set_unless_the_user_has() -> None:
    name = "NCCL_LAUNCH_ORDER_IMPLICIT"
    assert run("printenv", name).stdout == "1\n"
    assert run(sys.executable, "-c", SHOW, name, **{name: "0"}).stdout == "0\n"
    assert run("env", "-u", name, sys.executable, "-c", SHOW, name).stdout == "1\n"


def test_gloos_interface_reaches_a_node_that_has_it_and_selects_none() -> None:
    """``env`` stands for a launcher that drops the variable, and for a node's own profile."""
    name = "GLOO_SOCKET_IFNAME"
    show = sys.executable, "-c", f"import os; print(os.getenv({name!r}))"
    assert run("env", "-u", name, *show, **{name: "lo"}).stdout == "lo\n"
    assert run("env", "-u", name, *show, **{name: "lo,absent0"}).stdout == "None\n"
    assert run("env", f"{name}=own0", *show, **{name: "lo"}).stdout == "own0\n"


def test_the_users_sitecustomize_runs_and_keeps_its_name_and_its_errors(tmp_path: Path) -> None:
    (own := tmp_path / "sitecustomize.py").write_text("print('own')\nMARK = 5")
    (tmp_path / "tool.py").write_text("import sitecustomize\nprint(sitecustomize.MARK)")
    shown = run(sys.executable, "-m", "tool", PYTHONPATH=str(tmp_path)).stdout
    assert shown == "own\nown\n5\n"  # the prefix is a Python process too
    own.write_text("import a_module_that_is_missing")
    failed = run(sys.executable, "-c", "print(1)", PYTHONPATH=str(tmp_path))
    assert (failed.stdout, failed.stderr.count("a_module_that_is_missing")) == ("1\n", 2)


def test_a_process_that_does_not_train_imports_neither_torch_nor_the_package() -> None:
    show = "print(sorted({'consensus_opt', 'numpy', 'sympy', 'torch'} & {*sys.modules}))"
    profile = {"PYTHONPROFILEIMPORTTIME": "1"}  # it shows the imports of the prefix too
    ended = run(sys.executable, "-c", f"import sys; {show}", **profile)
    assert ended.stdout == "[]\n"
    assert "click" in ended.stderr
    assert "torch" not in ended.stderr
    assert run(sys.executable, "-c", f"import sys, torch; {show}").stdout == "['numpy', 'torch']\n"


def test_a_python_without_the_package_trains_and_says_so(tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    program = "import torch; [torch.optim.SGD([torch.ones(1)]) for _ in 'ab']; print('trained')"
    python = "env", "-C", tmp_path, tmp_path / "bin" / "python", "-c", program
    ended = run(*python, PYTHONPATH=sysconfig.get_path("purelib"))  # without its .pth files
    assert ended.stdout == "trained\n"
    assert ended.stderr.count(f"Nothing is quantized in {tmp_path}") == 1


@pytest.mark.parametrize("has_torch", [False, True])
def test_a_python_without_wrapt_says_so_if_it_could_train(has_torch: bool, tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    if has_torch:
        next(tmp_path.glob("lib/*/site-packages")).joinpath("torch.py").touch()
    ended = run("env", "-C", tmp_path, tmp_path / "bin" / "python", "-c", "print(1)")
    assert (ended.stdout, ended.stderr.count("Nothing is quantized")) == ("1\n", has_torch)


def test_old_pythons_can_parse_what_they_run_at_their_start() -> None:
    source = Path(run_command._SITE, "sitecustomize.py").read_text()
    tree = ast.parse(source, feature_version=(3, 4))
    newer = ("annotation", "returns", "kwonlyargs", "cause")
    assert not any(getattr(node, name, None) for node in ast.walk(tree) for name in newer)


@pytest.mark.parametrize("options", ["-I", "-u -S", "-uE"])
def test_an_isolated_python_runs_and_is_told_that_nothing_is_quantized(options: str) -> None:
    ended = run(sys.executable, *options.split(), "-c", "print(1)")
    assert (ended.stdout, "Nothing is quantized" in ended.stderr) == ("1\n", True)
    assert run(sys.executable, "-c", "pass", *options.split()).stderr == ""


def test_a_command_that_cannot_start_ends_as_in_a_shell(tmp_path: Path) -> None:
    for command, status in (tmp_path / "missing", 127), (tmp_path / "mpirun", 127), (tmp_path, 126):
        ended = run(command)
        assert (ended.returncode, ended.stderr.count("\n")) == (status, 1)
        assert f"cannot run '{command}'" in ended.stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--replica-size 0 -- true", "0 is not in the range x>=1"),
        ("--total-steps 0 -- true", "0 is not in the range x>=1"),
        ("--records . -- true", "is a directory"),
        ("--bytes 4 -- true", "--bytes"),
        ("--total-steps 8", "Missing argument 'COMMAND...'"),
    ],
)
def test_bad_options_get_one_line(
    words: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


def test_the_light_entry_point_leaves_bad_options_to_the_package() -> None:
    ended = run("--total-steps=0", "true")
    assert (ended.returncode, "Write consensus-opt run --help" in ended.stderr) == (2, True)
