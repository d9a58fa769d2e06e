"""The earlier name of `python -m benchmarks.valley.landscape`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("benchmarks.valley.landscape", run_name="__main__")
