"""The earlier name of `python -m benchmarks.valley.tables`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("benchmarks.valley.tables", run_name="__main__")
