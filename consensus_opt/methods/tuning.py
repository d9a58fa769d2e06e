"""The constants of streamed methods and their control, each with its origin.

*Tuned* ones were chosen on seeds 0 and 1 of the tasks of ``benchmarks.one_bit``. The others were
*set* for the reason given, and no kept run compares them with other values. Those of the quantizer
stand beside it, in ``transports/compressors/``.
"""

# Control. A target is in step sizes; see steering.py for these, and for the level.
TARGET_ADAPTIVE = 2.2  # tuned: AdamW with 8 workers
TARGET_ADAPTIVE_PAIR = 2.45  # tuned: AdamW with 2 workers
TARGET_SGD = 0.33  # tuned: SGD with momentum, with 8 workers
FIRST_LEVEL_LOOSE = 0.5  # set: about where a target above one step settles, as with Adam
FIRST_LEVEL_TIGHT = 3.0  # set: the same for a smaller target, as with SGD: two exchanges
MIN_LEVEL = 1 / 64  # set: each value is still sent every 64 steps
LEVEL_GAIN = 0.1  # set: the level averages over the noise of about ten readings
FAR = 4.0  # set: at this multiple of the target, as after a restart, the level doubles
STEP_SMOOTHING = 0.95  # set: the step size is a mean of about 20 updates
MAX_STEP_SPIKE = 2.0  # set: the peak step counts up to this multiple of the current ones

# Pulls
PARTS = 256  # set: the share changes in steps of 0.4 % of the model
PULL = 1.5  # set: momentum keeps carrying a worker away; from 2 on the workers diverge
PULL_ONE_BIT_GOSSIP = 0.75  # set: below 1, because the neighbours' references lag behind
PULL_ONE_BIT_DIRECTED = 0.5  # set: the same on a directed graph
FIRST_OF_TWO_PULLS = 2.2  # set: it may exceed 2, because the next exchange corrects it
FIRST_OF_MORE_PULLS = 2.6  # set: the same, with more corrections to come
MIN_STRENGTH = -0.5  # set: limits DPPF's push while the radius is far below lambda / alpha

# Adam's settings
MAX_BETA2 = 0.995  # set: a translated second moment still has to follow the gradients
SMALL_RATE = 0.003  # set: a rate up to this fraction of the weights' size does no lasting harm
COARSE_FACTOR = 1.5  # set: a compiled step is compiled again only if that size changes as much

# Parameters that the script writes
WRITE_DECAY = 0.9  # set: writes and jumps are remembered for about ten steps
SMALL_TENSOR = 0.002  # set: a temperature or a bias is below this share of the model
SMALL_WRITE_DECAY = 0.995  # set: its writes are remembered for about 200 steps
ROUTINE_WRITES = 1.5  # set: from this count on, the writes to a tensor are part of its update
WRITE_INTERVAL = 8  # set: longer than Lookahead's period, shorter than that of gradual pruning
WRITE_BURST = 3  # set: so many writes may follow the first one at shorter intervals
JUMP = 3.0  # set: training moves no worker this many times its usual way from the reference
MAX_JUMPS = 2  # set: with more recent ones than this, no round would ever be applied
