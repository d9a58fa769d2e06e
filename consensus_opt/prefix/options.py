"""The options of ``consensus-opt run``, as ``prefix/command.py`` passes them on in the environment.

The text of ``--method`` is parsed and never evaluated.
"""

import os
import re
from dataclasses import dataclass, replace

from consensus_opt.methods import Method
from consensus_opt.methods.description import calls, reading
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.prefix.streaming import in_place_of_streaming


@dataclass(frozen=True)
class Options:
    """The options of ``consensus-opt run``.

    Attributes:
        text: The options that all ranks must share, such as ``"replica-size=auto"``.
        method: The method that they ask for.
        replica_size: The number of ranks per worker, or None to derive it from the nodes.
        total_steps: The number of optimizer steps of the whole training, if it is given.
        records: The path of the file for ``consensus-opt report``, if it is given.
        to_plain: Whether the job only converts its checkpoint for plain DeepSpeed.
        may_change: Whether the script can call ``set_method()``, which our classes for Hugging Face
            and Lightning allow.
        keep_workers: The folder for the workers' last weights, if it is given.
        streaming: The streaming method that the user named, if ``method`` stands in for it.
    """

    text: str
    method: Method
    replica_size: int | None
    total_steps: int | None
    records: str | None
    to_plain: bool = False
    may_change: bool = False
    keep_workers: str | None = None
    streaming: Method | None = None

    @classmethod
    def parse(cls, text: str) -> Options:
        """Read the value of ``PYTHON_CONSENSUS_OPT``.

        Its options are separated by commas, or by the plus signs with which
        ``deepspeed/env_file.py`` replaces them.
        """
        values = dict(option.split("=", 1) for option in re.split("[,+]", text))
        records = _decoded(values.pop("records", ""))
        keep_workers = _decoded(values.get("keep-workers", ""))
        if keep_workers:
            values["keep-workers"] = "yes"  # all ranks take part, but their folders may differ
        named = quantized_gradients()
        if "method" in values:
            named = read_method(_decoded(values["method"]))
            values["method"] = calls.as_call(named)  # nodes may spell the same method differently
        method = in_place_of_streaming(named)
        if values.get("check-identical") == "no" and method.keeps_workers_identical:
            method = replace(method, check_identical=False)
        size = values["replica-size"]
        return cls(
            text=",".join(map("=".join, values.items())),
            method=method,
            replica_size=None if size == "auto" else int(size),
            total_steps=int(values["total-steps"]) if "total-steps" in values else None,
            records=records or None,
            to_plain="to-plain" in values,
            keep_workers=keep_workers or None,
            streaming=named if method.name != named.name else None,
        )

    @property
    def has_local_steps(self) -> bool:
        """Whether the method lets the workers differ, or may change to one that does."""
        return self.may_change or not self.method.keeps_workers_identical

    @property
    def names_method(self) -> bool:
        """Whether the user has asked for more than quantized gradients."""
        is_quantized = self.method.name == "quantized_gradients" and self.method.auto is None
        return self.may_change or not is_quantized


def _decoded(digits: str) -> str:
    return os.fsdecode(bytes.fromhex(digits))


def read_method(text: str) -> Method:
    """Return the method of ``--method TEXT``, or raise ``ValueError``."""
    return reading.read_method(text, "--method")
