"""The constants of streamed methods and their control, each with its origin.

*Tuned* ones were chosen on seeds 0 and 1 of the tasks of ``benchmarks.quality``, without its
held-out optimizers. The others were *set* for the reason given, and no run compares them with other
values. Those of the quantizer stand beside it, in ``transports/compressors/``.
"""

# Control. The default target is in strides; see motion.py for these, and steering.py for the level.
TARGETS = 0.78, 0.93  # tuned: with 8 and 32 workers; Muon, Lion and RMSprop, and then AdamW
PERSISTENCES = 0.75, 0.87  # set: about theirs; between them the target is interpolated
PAIR = 1.12  # tuned: a factor for AdamW with 2 workers, whose mean is not quantized a second time
TARGET_SGD = 1.3  # tuned: looser, because the distance lies in few parts, which get the bits
TARGET_DECAY = 0.25  # tuned: the target falls with this power of the stride
AWAITED_TARGET = 1.5  # tuned: waiting has bought most of the loss; more bits need this multiple
AWAITED_LEVEL = 1.5  # set: that multiple begins here, between the background and a second bit
FIRST_LEVEL_LOOSE = 0.5  # set: about where a target above one step settles, as with Adam
FIRST_LEVEL_TIGHT = 3.0  # set: the same for a smaller target, as with SGD
MIN_LEVEL = 1 / 64  # set: each value is still sent every 64 steps
LEVEL_GAIN = 0.1  # set: the level averages over the noise of about ten readings
FAR = 4.0  # set: at this multiple of the target, as after a restart, the level doubles
STEP_SMOOTHING = 0.95  # set: the step size is a mean of about 20 updates
MAX_STEP_SPIKE = 2.0  # set: the peak step counts up to this multiple of the current ones
MOTION_RATE = 0.1  # set: shortfall and persistence change within the first tens of steps
ADAM_PERSISTENCE = 0.9  # set: that of noise under a momentum of 0.9
MAX_PERSISTENCE = 0.92  # set: the first steps, in which all workers agree, loosen no target
MAX_PERSISTENCE_SGD = 0.6  # tuned: Nesterov's momentum has that, and plain momentum bears no more

# Bits in a step that waits
MAX_BITS = 4  # set: the error of more is far below any target
ALLOCATED_PARTS = 128  # set: their energies take 128 bytes of a header
BITS_PER_LEVEL = 0.25  # tuned: with SGD, so few do as much as one bit in the background
MIN_RATE = 1 / 8  # set: of the mean; no part is starved
MEASURED = 0.9  # set: the stride has this weight about 45 steps after a change of the rule
OUTER_RATE = 1.67  # tuned: with SGD; it gained nothing with optimizers that normalize

# Pulls
PARTS = 256  # set: the share changes in steps of 0.4 % of the model
PULL = 1.5  # set: momentum keeps carrying a worker away; from 2 on the workers diverge
PULL_WITHOUT_MOMENTUM = 1.1  # tuned: RMSprop
MEAN_GAIN = 1.55  # tuned: the pull of a shard's mean; with less it lags, which momentum amplifies
AWAITED_MEAN_GAIN = 1.25  # set: the same with target= or share=, in steps that wait
PULL_ONE_BIT_GOSSIP = 0.75  # set: below 1, because the neighbours' references lag behind
PULL_ONE_BIT_DIRECTED = 0.5  # set: the same on a directed graph
FIRST_OF_TWO_PULLS = 2.2  # set: it may exceed 2, because the next exchange corrects it
FIRST_OF_MORE_PULLS = 2.6  # set: the same, with more corrections to come
MIN_STRENGTH = -0.5  # set: limits DPPF's push while the radius is far below lambda / alpha

# The optimizer's settings
AWAITED_PEAK = 1.7  # tuned: a step that waits may take this multiple of the peak rate
AWAITED_PLATEAU = 2.5  # tuned: the same at a constant rate, which is further from diverging
DECOUPLED_DECAY = 0.005  # set: an L2 penalty is usually below this, and decoupled decay above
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
