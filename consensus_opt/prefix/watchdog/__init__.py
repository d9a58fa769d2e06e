"""Names the lines at which the ranks of an unedited script wait for each other.

Only local steps need it, because only there do ranks have different gradients to branch on.
``thread.py`` notices a standstill. ``collectives.py`` and ``recorder.py`` tell which of the script's
collective calls a rank has begun and waits for, and ``deadlocks.py`` draws the conclusion.
"""
