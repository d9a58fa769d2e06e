"""``auto()``: a running job tries methods, times its steps under each, and keeps the fastest.

=================  ===================================================================
``optimizers.py``  tells for which optimizers the benchmarks vouch
``ladder.py``      lists the methods that accuracy allows; ``plan`` uses it too
``window.py``      sums up the times of a rank's own steps
``climb.py``       chooses the next rung from those times; it is pure, and has no clock
``survey.py``      gathers what all ranks have seen, and probes the link
``members.py``     has what the optimizers of one job share
``tuner.py``       stops the ranks for a survey, and connects all this to an optimizer
``wording.py``     the line of a decision
=================  ===================================================================
"""
