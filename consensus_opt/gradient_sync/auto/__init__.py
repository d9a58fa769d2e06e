"""``auto()``: identical workers that send their gradients in the way that suits their link.

There are three *candidates*: exact, 4-bit and low-rank gradients. The more exact a candidate is,
the *safer* it is called. ``auto()`` takes the safest one that is nearly as fast as the fastest. A
*probe* measures the bandwidth and the latency of the link between the nodes.

- ``exchange``: times each backward pass, probes the link, and changes how buckets are sent.
- ``choice``: chooses from those times. It reads no clock and sends no message.
- ``candidates``: describes the candidates, and estimates their step times. The command
  ``consensus-opt plan`` uses it too.
- ``wording``: writes the line of the log that explains a choice.
"""
