"""The constants of the default rule of ``controlled_streaming()``, and of streamed methods.

*Tuned* ones were chosen on seeds 0 and 1 of the tasks of ``benchmarks.quality``, without its
held-out optimizers. The others were *set* for the reason given, and no run compares them with other
values. The constants of the frozen rules stand in ``steering_rules.py``, those of write detection
in ``rounds/streaming/writes.py``, and those of the quantizer in ``transports/compressors/``.
"""

# ---------------------------------------------------------------- the default target
# It is a multiple of the mean's effective step length, which motion.py measures.

TARGETS = 0.78, 0.93
"""Tuned with 8 and 32 workers: the multiple for Muon, Lion and RMSprop, and that for AdamW."""
PERSISTENCES = 0.75, 0.87
"""Set: the cosine of successive updates under those two groups. The multiple is interpolated."""
PAIR = 1.12
"""Tuned with AdamW: a factor for two workers, whose mean is not quantized a second time."""
TARGET_SGD = 1.3
"""Tuned: SGD's multiple is larger, because its distance lies in few parts, which get the bits."""
TARGET_DECAY = 0.25
"""Tuned: after its peak, the target falls with this power of the effective step length."""
AWAITED_TARGET = 1.5
"""Tuned: a factor for blocking steps. Blocking removes most of the loss, and more bits little."""
AWAITED_LEVEL = 1.5
"""Set: that factor applies from this level on, which lies between one blocking bit and none."""
STEP_SMOOTHING = 0.95
"""Set: the effective step length is an exponential moving average over about 20 updates."""
MOTION_RATE = 0.1
"""Set: the shortfall and the cosine are averaged over ten steps, since they change early on."""
ADAM_PERSISTENCE = 0.9
"""Set: the cosine of successive updates that pure noise has under a momentum of 0.9."""
MAX_PERSISTENCE = 0.92
"""Set: a cap on that cosine, so that the first steps, in which all agree, loosen no target."""
MAX_PERSISTENCE_SGD = 0.6
"""Tuned: the cap for SGD. Nesterov's momentum has this cosine, and plain momentum bears no more."""

# ---------------------------------------------------------------- the bits of a blocking step

MAX_BITS = 4
"""Set: the quantization error with so many bits per parameter is far below any target."""
ALLOCATED_PARTS = 128
"""Set: the mean squared updates of so many parts take 128 bytes of a header."""
BITS_PER_LEVEL = 0.25
"""Tuned: with SGD, so few blocking bits do as much as one bit in an overlapped step."""
MIN_RATE = 1 / 8
"""Set: each part gets at least this fraction of the mean bit rate, so that none is starved."""
MEASURED = 0.9
"""Set: the effective step length has this weight about 45 steps after a change of the rule."""
OUTER_RATE = 1.67
"""Tuned: the outer learning rate of SGD's damped step. It gained nothing with adaptive updates."""

# ---------------------------------------------------------------- pulls

PARTS = 256
"""Set: the share of the model that a step sends changes in steps of 0.4 %."""
PULL = 1.5
"""Set: it exceeds 1 because momentum keeps carrying a worker away. From 2 on, workers diverge."""
PULL_WITHOUT_MOMENTUM = 1.1
"""Tuned with RMSprop."""
MEAN_GAIN = 1.55
"""Tuned: with a smaller gain the quantized mean of a shard lags, which momentum amplifies."""
PULL_ONE_BIT_GOSSIP = 0.75
"""Set: it is below 1, because the neighbours' references lag behind."""
PULL_ONE_BIT_DIRECTED = 0.5
"""Set: the same on a directed graph."""
MIN_STRENGTH = -0.5
"""Set: this limits DPPF's push while the radius is far below lambda / alpha."""

# ---------------------------------------------------------------- rescaled settings

AWAITED_PEAK = 1.7
"""Tuned: a blocking step may take this multiple of the peak learning rate."""
AWAITED_PLATEAU = 2.5
"""Tuned: the same under a constant learning rate, which is further from diverging."""
DECOUPLED_DECAY = 0.005
"""Set: an L2 penalty is usually below this value, and decoupled weight decay above it."""
MAX_BETA2 = 0.995
"""Set: a rescaled second moment still has to follow the gradients."""
SMALL_RATE = 0.003
"""Set: a learning rate up to this fraction of the weights' size does no lasting harm."""
