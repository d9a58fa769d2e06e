"""``consensus-opt verify``: short trainings on the job's devices, whose results are known.

``rows.py`` lists what is checked, and ``table.py`` runs it. ``model.py`` has the model, which
``engines.py`` and ``zero.py`` hand to each library. ``gradients.py`` and ``local_steps.py`` compare
the trained weights with what they should be. ``scripts.py`` has scripts that do not know the
package, which ``unedited.py`` and ``common_model.py`` check under the patches of ``prefix.py``.
"""
