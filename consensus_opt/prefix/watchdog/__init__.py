"""Names the lines at which the ranks of an unedited script wait for each other.

``thread.py`` notices a standstill, ``recorder.py`` tells which of the script's collective calls a
rank has begun and waits for, and ``deadlocks.py`` draws the conclusion.
"""
