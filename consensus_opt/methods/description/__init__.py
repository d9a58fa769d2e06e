"""The one description of a method, for command lines, configurations, the log and checkpoints.

It is plain data. ``Class(key=value)`` is ``{"type": "Class", "key": value}``, and a recipe has its
name under ``"method"``. As a text it is JSON, or the call itself. No module of the package is part
of it, so files can move.

``writing`` and ``calls`` describe a method. ``reading`` makes one: ``syntax`` turns any spelling
into plain data, ``validation`` checks that with pydantic, and ``refusal`` words what is wrong.
"""
