"""One adapter for each library that holds the parameters or averages the gradients in its own way.

An adapter has an ``Engine`` that finds the parameters, a *route* that decides over which ranks the
gradients are averaged, and whatever the library's checkpoints need. ``prefix/`` (the command
``consensus-opt run``) and ``integrations/`` build on the adapters. DDP and MPI need no adapter,
only their transports in ``backends/``.
"""
