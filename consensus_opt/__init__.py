"""Train a PyTorch model on several nodes over a slow network.

:class:`ConsensusOptimizer` wraps an optimizer with a *method*. Under ``auto()`` the workers stay
identical, and send their gradients exactly, as ``quantized_gradients()`` or as
``low_rank_gradients()``. Under ``controlled_streaming()``, ``consensus_control()``, ``dppf()`` and
the others they take local steps, and average their models.
"""

from consensus_opt import checkpoint, sharpness, simulation, valley
from consensus_opt.errors import EndOfDataError, NotFiniteError, PeerError, RankMismatchError
from consensus_opt.gradient_sync.hook import (
    LowRankState,
    QuantizedState,
    low_rank_hook,
    quantized_hook,
)
from consensus_opt.integrations import autopatch  # noqa: F401
from consensus_opt.methods.averaging import AllReduce, FlatMean, Gossip, Leader, MovingCentre
from consensus_opt.methods.consensus_distance import Sketch
from consensus_opt.methods.control import Fixed, GradientNorm, KeepBelow
from consensus_opt.methods.force import Force
from consensus_opt.methods.method import Method
from consensus_opt.methods.outer import Outer
from consensus_opt.methods.parts import Parts
from consensus_opt.methods.recipes import (
    auto,
    consensus_control,
    controlled_streaming,
    diloco,
    dppf,
    dsgd_ac,
    easgd,
    gossip_sgd,
    local_sgd,
    low_rank_gradients,
    lsgd,
    mgrawa,
    post_local,
    quadratic_sync,
    quantized_gradients,
    slowmo,
    streaming,
)
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.timing import Every, PostLocal, QuadraticSync
from consensus_opt.migrations import pickles
from consensus_opt.optimizer import ConsensusOptimizer, Recompute
from consensus_opt.topology.graphs import Topology
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports import StackedTransport, Transport
from consensus_opt.version import __version__ as __version__
from consensus_opt.worker.log.telemetry import JsonLines, RoundRecord, TensorBoard

pickles.install()

__all__ = [
    "AllReduce",
    "ConsensusOptimizer",
    "EndOfDataError",
    "Every",
    "Fixed",
    "FlatMean",
    "Force",
    "Gossip",
    "GradientNorm",
    "JsonLines",
    "KeepBelow",
    "Leader",
    "LowRankState",
    "Method",
    "MixingMatrix",
    "MovingCentre",
    "NotFiniteError",
    "Outer",
    "Parts",
    "PeerError",
    "PostLocal",
    "QuadraticSync",
    "QuantizedState",
    "RankMismatchError",
    "Recompute",
    "RoundRecord",
    "Sketch",
    "StackedTransport",
    "Steering",
    "TensorBoard",
    "Topology",
    "Transport",
    "auto",
    "checkpoint",
    "consensus_control",
    "controlled_streaming",
    "diloco",
    "dppf",
    "dsgd_ac",
    "easgd",
    "gossip_sgd",
    "local_sgd",
    "low_rank_gradients",
    "low_rank_hook",
    "lsgd",
    "mgrawa",
    "post_local",
    "quadratic_sync",
    "quantized_gradients",
    "quantized_hook",
    "sharpness",
    "simulation",
    "slowmo",
    "streaming",
    "valley",
]
