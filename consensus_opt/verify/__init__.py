"""``consensus-opt verify``: short trainings on the job's devices, whose results are known.

The command prints a table. Each *row* has a few *checks*, and a check returns a *fault*: a text
that says what is wrong, or an empty text.

- ``rows`` lists what is checked, and ``table`` runs it.
- ``job`` describes the ranks, which ``meeting`` connects. ``roll_call`` finds the ranks that have
  died or hang, and ``ranks`` those whose tensors differ.
- ``model`` has the model, which ``engines`` and ``zero`` train with each library.
- ``gradients``, ``low_rank_gradients``, ``auto``, ``local_steps`` and ``low_rank`` compare the
  trained weights with what they should be.
- ``scripts`` has scripts that do not know this package. ``unedited`` checks them under the patches
  of ``consensus-opt run``, which ``prefix`` installs.
"""
