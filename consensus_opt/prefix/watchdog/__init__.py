"""Names the lines at which the ranks of an unedited script wait for each other.

Only local steps need this watchdog, because only there do the ranks have different gradients, on
which a script may branch. ``thread.py`` notices a standstill. ``collectives.py`` and
``recorder.py`` tell which collective calls a rank has begun and which it waits for, and
``deadlocks.py`` decides whether that is a deadlock.
"""
