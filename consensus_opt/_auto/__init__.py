"""``auto()``: a running job measures its link and its data, and chooses its method.

=================  ===================================================================
``tuner.py``       decides when the ranks stop for a survey, and what follows from it
``pace.py``        times a rank's own steps
``survey.py``      measures the link, and gathers what all ranks have seen
``optimizers.py``  tells for which optimizers the benchmarks vouch
``rule.py``        chooses a method; ``plan`` and ``check`` use it too
``estimates.py``   the time of each method, with the losses and bytes of ``prices.py``
``option.py``      such a method with its time and its loss
``wording.py``     the line of a decision
=================  ===================================================================
"""
