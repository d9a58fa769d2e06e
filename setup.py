"""Builds the CPU kernels. Without a C compiler, the package installs without them."""

import hashlib
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

HEADER = Path("consensus_opt/compression/cpu.h")
SOURCES = {path.stem: path for path in sorted(Path("consensus_opt").rglob("*.c"))}
FLAGS = [
    "-O3",
    "-g0",
    "-fopenmp-simd",  # only its pragma, and no threads
    "-fno-fast-math",  # whatever CFLAGS says, each operation rounds as it does in torch
    "-ffp-contract=off",
    "-fno-trapping-math",  # these two change no value, and let the compiler vectorize
    "-fno-math-errno",
]


class BuildLibraries(build_ext):
    """Names each library after the hash of its source, which is how `cpu.py` finds it."""

    def get_ext_filename(self, fullname):
        parts = fullname.split(".")
        source = SOURCES[parts[-1]]
        digest = hashlib.sha256(HEADER.read_bytes() + source.read_bytes()).hexdigest()
        return f"{Path(*parts)}.{digest[:12]}.so"


class WheelForAnyPython(bdist_wheel):
    """Tags the wheel for any Python 3: the libraries use neither Python's API nor torch's."""

    def get_tag(self):
        _, _, platform = super().get_tag()
        return "py3", "none", platform


setup(
    ext_modules=[
        Extension(
            ".".join(path.with_suffix("").parts),
            [path.as_posix()],
            include_dirs=[str(HEADER.parent)],
            extra_compile_args=FLAGS,
            optional=True,
        )
        for path in SOURCES.values()
    ],
    cmdclass={"build_ext": BuildLibraries, "bdist_wheel": WheelForAnyPython},
)
