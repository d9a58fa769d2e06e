"""``auto()``: identical workers that send their gradients in the way that suits their link.

- ``exchange``: times each backward pass, probes the link, and changes how buckets are sent.
- ``choice``: chooses from those times. It reads no clock and sends no message.
- ``candidates``: the three methods, and the arithmetic of their steps; ``plan`` uses it too.
- ``wording``: the line in which the log names a choice.
"""
