"""The earlier name of `python -m benchmarks.race.figure`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("benchmarks.race.figure", run_name="__main__")
