"""The prefix, ``consensus-opt run``: gives a method to a script that does not know this package.

``command`` puts ``site/`` on ``PYTHONPATH``. Its ``sitecustomize`` calls ``patches.start()`` in
each process that trains, which is the place to begin reading.
"""
