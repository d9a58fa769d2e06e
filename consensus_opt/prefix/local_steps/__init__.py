"""Lets an unedited script evaluate and save one model under DPPF, gossip and local SGD.

With these methods each worker trains weights of its own. The *common model* is the workers' mean as
of the latest round.

The rule is that the model holds the common model, and that only a training pass and the optimizer's
step see the worker's own weights. Methods with identical workers, such as ``auto``, need nothing of
this package.

- ``supervisor.py`` surrounds each step of an optimizer, and connects the other modules.
- ``common_model.py`` swaps the worker's own weights in and out.
- ``weights.py`` knows where an engine keeps the weights.
- ``obstacles.py`` finds the scripts that local steps cannot serve.
- ``step_hooks.py`` runs the script's hooks after the step, where they see the mean.
"""
