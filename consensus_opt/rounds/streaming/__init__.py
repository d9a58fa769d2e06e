"""What streamed methods add to a round.

This is an overlapped step of ``controlled_streaming()``, with the parameters x and the reference
copy r. The files are below ``rounds/``, except for ``methods/default_rule.py`` and
``compression/parameters/one_bit.py``::

    training thread                                              background thread or side stream
    -----------------------------------------------------------  --------------------------------
    forward, backward                                            round t is in flight
     1  has the script modified x?       streaming/writes.py
     2  wait for round t, check it       checks.py  <----------  done
     3  estimate the distance            streaming/meter.py
     4  decide how much to send          default_rule.py
     5  keep or rebuild r                streaming/feedback.py
     6  move r and x                     one_bit.py
        inner optimizer, rescaled        extensions/translation.py
     7  sketch x and its update          streaming/meter.py
     8  send before the header check?    streaming/ahead.py
     9  choose the parts and the pull    streaming/parts.py
    10  q = Q(x - r)                     one_bit.py
    11  launch                           pending_round.py  --->  round t + 1 begins

A blocking step runs lines 7 to 11 and then lines 2 to 6, so it leaves no round in flight.
"""
