"""Nodes that come and go, and nodes that differ: `python -m benchmarks.elastic`."""
