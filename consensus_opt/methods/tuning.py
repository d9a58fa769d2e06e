"""The constants of the default rule of ``controlled_streaming()``, and of streamed methods.

A constant that is called *tuned* was chosen by ablations on the tasks of ``benchmarks/quality``. A
constant that is called *not tuned* was chosen for the reason given, without any search. The
constants of the other rules stand in ``steering_rules.py``, those of write detection in
``rounds/streaming/writes.py``, and those of the quantizer in ``compression/parameters/``.
"""

# ---------------------------------------------------------------- the default target
# It is a multiple of the mean's effective step length, which motion.py measures.

TARGET = 0.6
"""Tuned: the multiple that overlapped steps hold, with any optimizer and number of workers."""
TARGET_OVER_GRAPH = 0.9
"""Tuned: the same for gossip, which mixes slowly and so needs more bytes for the same distance."""
BLOCKING_TARGET = 1.5
"""Tuned: a step blocks only to keep the distance within this factor of the target."""
TARGET_DECAY = 0.5
"""Tuned: after its peak, the target falls with this power of the effective step length."""
STEP_SMOOTHING = 0.95
"""Not tuned: the measurements of the workers' motion are moving averages over about 20 updates."""
ADAM_PERSISTENCE = 0.9
"""Not tuned: the cosine of successive updates that pure noise has under a momentum of 0.9."""

# ---------------------------------------------------------------- the bits of a blocking step

MAX_BITS = 4
"""Not tuned: with this many bits per parameter, the quantization error is far below any target."""

# ---------------------------------------------------------------- the budget of max_bytes="link"

LINK_FILL = 0.8
"""Not tuned: a round may take this share of a step, and the rest absorbs the jitter of both."""
LINK_WAIT = 0.1
"""Not tuned: a step may wait for this share of its own time, where a round cannot be hidden."""
LINK_BESIDE_LATENCY = 0.5
"""Not tuned: the payload may lengthen a round by this share of its latency.

TCP's pacing alone can take a third.
"""

# ---------------------------------------------------------------- pulls

PARTS = 256
"""Not tuned: with this many parts, the share of the model that is sent changes in steps of 0.4 %.
"""
PULL = 1.5
"""Not tuned: the pull exceeds 1 because momentum keeps carrying a worker away.

From 2 on, the workers diverge.
"""
PULL_ONE_BIT_GOSSIP = 0.75
"""Not tuned: the pull of one-bit gossip is below 1, because neighbours' references lag behind."""
PULL_ONE_BIT_DIRECTED = 0.5
"""Not tuned: the pull of one-bit gossip on a directed graph, below 1 for the same reason."""
MIN_STRENGTH = -0.5
"""Not tuned: this limits DPPF's push while the radius is far below lambda / alpha."""

# ---------------------------------------------------------------- rescaled settings

SHORTFALL_POWER = 1.25
"""Tuned: momentum smooths the updates, so the measured shortfall is raised to this power."""
AWAITED_PEAK = 1.7
"""Tuned: a blocking step may take this multiple of the peak learning rate."""
AWAITED_PLATEAU = 2.5
"""Tuned: the same under a constant learning rate, which is further from diverging."""
DIRECTION_DECAY = 0.98
"""Not tuned: the gradients' direction is a moving average over 50 steps.

That is far longer than momentum carries a model along.
"""
CLEAR_DESCENT = 0.04
"""Not tuned: this cosine lifts all caps on the rate. Noise scatters its moving average by 0.03."""
DECOUPLED_DECAY = 0.005
"""Not tuned: an L2 penalty is usually below this value, and decoupled weight decay above it."""
MAX_BETA2 = 0.995
"""Not tuned: the cap on a rescaled beta2, so that the second moment still follows the gradients."""
SMALL_RATE = 0.003
"""Not tuned: a learning rate up to this fraction of the weights' size does no lasting harm."""
