"""Machines that come and go, and machines that differ: `python -m benchmarks.elastic`."""
