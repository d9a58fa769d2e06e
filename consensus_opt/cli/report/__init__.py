"""``consensus-opt report``: the records of a run as a few sentences and a picture.

``command`` is the entry point. ``files`` reads the records, and ``run`` joins them into one run.
``text`` says what they show, with the analyses in ``waiting`` and ``fit`` and the helpers in
``words``. ``picture`` draws the run.
"""
