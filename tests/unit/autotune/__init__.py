"""``auto()``. Its decisions are tested with given measurements, and never with the clock."""
