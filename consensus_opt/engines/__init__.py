"""One adapter for each library that holds the parameters or averages the gradients in its own way.

An adapter has an ``Engine`` that finds the parameters, a route for the gradients, and whatever the
library's checkpoints need. The prefix and ``integrations/`` build on them. DDP and MPI need no
adapter, only their transports in ``backends/``.
"""
