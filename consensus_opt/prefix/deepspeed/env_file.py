"""``consensus-opt run`` gives DeepSpeed's launcher a temporary copy of ``.deepspeed_env``.

Accelerate appends its whole environment to that file, so our variables would reach later jobs. The
file also overrides the launcher's environment, so its lines could hide our variables from this job.

Both libraries take the file's path from ``DS_ENV_FILE``. The copy has no name in any folder, so
nothing is left even if the command is killed.
"""

import atexit
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from consensus_opt.patching import after_import

_SITE = os.fsencode(Path(__file__).absolute().parents[1] / "site")


def install() -> None:
    """Make the copy when a launcher starts, because a script may write the file until then."""
    # The launcher imports this module just before it reads DS_ENV_FILE.
    after_import("deepspeed.launcher.multinode_runner", lambda _: _use_copy())


def _use_copy() -> None:
    # DeepSpeed lists the variables in srun's --export, where a comma would end their values.
    for variable in os.environ.keys() & {"PYTHON_CONSENSUS_OPT", "PYTHON_CONSENSUS_OPT_IFNAME"}:
        os.environ[variable] = os.environ[variable].replace(",", "+")
    descriptors = Path(f"/proc/{os.getpid()}/fd")
    if not descriptors.is_dir():
        return
    copy = tempfile.TemporaryFile()  # noqa: SIM115
    atexit.register(copy.close)  # this keeps it open for as long as the launcher runs
    for line in _lines():
        name, _, value = map(bytes.strip, line.partition(b"="))
        if name == b"PYTHONPATH" and _SITE not in value.split(b":"):
            copy.write(b"PYTHONPATH=%b:%b\n" % (_SITE, value))
        elif name != b"DS_ENV_FILE" and not name.startswith(b"PYTHON_CONSENSUS_OPT"):
            copy.write(line + b"\n")
    copy.flush()
    os.environ["DS_ENV_FILE"] = str(descriptors / str(copy.fileno()))


def _lines() -> Iterator[bytes]:
    """Yield the lines that DeepSpeed would read; a later one overrides an earlier one."""
    name = os.environ.get("DS_ENV_FILE", ".deepspeed_env")
    for folder in os.path.expanduser("~"), os.curdir:
        path = Path(folder, name)
        if os.path.isfile(path):
            yield from path.read_bytes().splitlines()
