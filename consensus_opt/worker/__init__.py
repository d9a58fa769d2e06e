"""What a worker needs under any method, whether it is identical to the others or not.

- ``engine``: finds the parameters, the state and the learning rate of an optimizer.
- ``parameters``: gives each tensor a name that is the same on all ranks.
- ``handshake``: the headers by which ranks check that they make the same call.
- ``step_timer``: times the steps and the waits, without waiting for a GPU.
- ``log/``: the records, the lines of the log, and the summary.
"""
