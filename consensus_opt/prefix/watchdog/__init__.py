"""Names the lines at which the ranks of an unedited script wait for each other.

Only local steps need it, because only there do ranks have different gradients to branch on.
``thread.py`` notices a standstill. ``collectives.py`` and ``recorder.py`` tell which of its
collective calls a script has begun and waits for, and ``deadlocks.py`` draws the conclusion.
"""
