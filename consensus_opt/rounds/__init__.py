"""Local steps: each worker updates its own model, and *rounds* average the workers' parameters.

In a round the ranks agree (they compare *headers*, a few numbers that describe their call), plan
what to send, transfer it (the *payload*), and apply the result. A periodic method averages the
whole model every few steps. A *streamed* method averages a part of it in every step, while the
model computes. The *clock* is the number of steps so far.

Begin with ``rounds.py``; ``docs/design.md`` has a map.
"""
