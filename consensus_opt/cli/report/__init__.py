"""``consensus-opt report``: the records of a run as a few sentences and a picture.

``files`` reads them and ``run`` joins them. ``text`` says what they show, with the analysis in
``waiting``, and ``picture`` draws it.
"""
