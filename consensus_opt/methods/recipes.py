"""The named recipes: each returns a :class:`Method` with the components of its paper."""

from dataclasses import replace
from functools import partial
from typing import Literal, TypeAlias, TypedDict, Unpack

import networkx as nx
import torch

from consensus_opt.compression.parameters import LOW_RANK, ONE_BIT
from consensus_opt.errors import integer, not_negative
from consensus_opt.methods import tuning
from consensus_opt.methods.auto import MAX_GAP, Auto
from consensus_opt.methods.averaging import (
    AllReduce,
    Average,
    FlatMean,
    Gossip,
    Leader,
    MovingCentre,
)
from consensus_opt.methods.control import Fixed, GradientNorm, KeepBelow, Target
from consensus_opt.methods.force import Force
from consensus_opt.methods.low_rank import LowRank
from consensus_opt.methods.method import Method
from consensus_opt.methods.outer import Outer, OuterOptimizer
from consensus_opt.methods.parts import Parts
from consensus_opt.methods.schedules import Annealed, CosineUp, LrPower, Schedule
from consensus_opt.methods.schedules import schedule as _schedule
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.timing import Every, PostLocal, QuadraticSync
from consensus_opt.topology.graphs import Topology, Undirected
from consensus_opt.topology.lookup import topology as _resolve

AnyTopology: TypeAlias = str | nx.Graph | Topology  # noqa: UP040 (validation reads its members)
"""A topology, its name, or a networkx graph over the ranks."""


class Options(TypedDict, total=False):
    """Options that methods take in addition to their own arguments: fields of :class:`Method`."""

    state: str
    overlap: bool
    delay: int
    compress: str | None


def auto(*, max_gap: float = MAX_GAP, link: float | None = None) -> Method:
    """Keep the workers identical, and send their gradients in the way that suits the link.

    After a few steps the job takes an exact all-reduce, ``quantized_gradients()`` or
    ``low_rank_gradients()``: the first that is nearly as fast as the fastest. It chooses again if
    its link changes.

    Args:
        max_gap: By how much the loss may end above DDP's, going by our benchmarks. It scales the
            target of low-rank gradients, which send less with a larger gap. 0 leaves them out.
        link: The time of an fp32 all-reduce between two nodes, in steps. If it is given, nothing is
            timed, so the job is bitwise repeatable.
    """
    return Method(gradient_bits=4, auto=Auto(max_gap, link))


def controlled_streaming(
    *,
    target: float | None = None,
    max_bytes: int | Literal["link"] | None = None,
    max_exchanges: int = 4,
    topology: AnyTopology | None = None,
    delay: int = 2,
    translate: bool = True,
    share: float | None = None,
    wait: bool = False,
    tolerance: float = 1.0,
    exact_mean: bool = True,
    compress: str = "1bit",
    round_trip: int = 1,
    min_share: float | None = None,
    max_share: float | None = None,
) -> Method:
    """Take local steps, and send just enough one-bit messages to keep the workers close.

    Args:
        target: The consensus distance to hold, as a multiple of the largest local step. Typical
            values are 2.2 for Adam and 0.33 for SGD. Prefer ``tolerance`` to change the default.
        max_bytes: Cap on the payload that a worker sends per step; "link" measures what the link
            can hide behind a step. It warns if the cap keeps the distance above the target.
        max_exchanges: The most bits per parameter that a blocking step sends; 0 never blocks.
        topology: Gossip over this fixed graph instead of averaging over all workers.
        delay: Number of steps, at most 8, that a round may stay in flight while later rounds start.
            A round with more than ``1 / delay`` of the model is applied sooner.
        translate: Rescale the optimizer's settings, so that the workers' mean moves as DDP's model
            does.
        share: Turn control off, and send this fraction of the model in each step. Above 1 it is the
            number of exchanges that each step blocks for.
        wait: With ``share=1``, block for the exchange.
        tolerance: A factor on the default target. Above 1, steps send less, and the loss rises.
        exact_mean: False sends the mean model of evaluations and checkpoints in 4 bits per
            parameter, or with "low_rank" or "link" in as few as will do. The workers' own models
            do not change, and ``synchronize()`` stays exact.
        compress: "1bit" sends signs. "low_rank" spends the same bytes on thin factors of each
            matrix, which go further on a slow link. It takes no topology, and ignores ``delay``.
        round_trip: The steps that a round may take to arrive, on a link whose round trip is longer
            than a step. Above 1, a round starts only every so many steps and takes the bytes of
            all of them. No step blocks, whatever ``max_exchanges`` is, and the loss rises.
        min_share: With ``max_bytes="link"``, the budget is at least this fraction of the model's
            signs, even if steps then wait for the link.
        max_share: With ``max_bytes="link"``, the budget is at most this fraction, even if the link
            could hide more. That limits the rank of low-rank messages, and so their computation.
    """
    if compress not in (ONE_BIT, LOW_RANK):
        raise ValueError(
            f"compress is {compress!r}; under control it must be {ONE_BIT!r} or {LOW_RANK!r}; "
            "leave it out, or write streaming(compress='bf16') for another message"
        )
    if tolerance == 0:
        raise ValueError(
            f"tolerance is {tolerance!r}; it must be above 0, and for identical workers there is "
            "the method quantized_gradients; write quantized_gradients()"
        )
    average = AllReduce() if topology is None else Gossip(_resolve(topology))
    control = Steering(
        target, max_bytes, max_exchanges, share, wait, tolerance, min_share, max_share
    )
    parts = Parts(tuning.PARTS, _pull_of(average, compress), delay)
    if compress == LOW_RANK:  # a round changes all values, so no other is in flight with it
        parts = replace(parts, delay=1)
    method = Method(average=average, control=control, overlap=True, compress=compress, parts=parts)
    method = replace(method, translate=translate, exact_mean=exact_mean)
    round_trip = integer(round_trip, "round_trip", "controlled_streaming(round_trip=4)")
    if round_trip == 1:
        return method
    if control.wait or (control.share or 0) > 1:
        raise ValueError(
            f"round_trip is {round_trip}, with which no step blocks, and share={control.share:g} "
            f"with wait={control.wait} asks for that; write a share of at most 1 without wait, or "
            "leave round_trip out"
        )
    # The first round comes before the first update, while the workers are still identical.
    timing = PostLocal(1, round_trip)
    control = replace(control, max_exchanges=0)
    parts = replace(parts, delay=1)
    return replace(method, timing=timing, control=control, parts=parts, round_trip=round_trip)


def _pull_of(average: Average, compress: str | None) -> float:
    """Return the default pull of a streamed round."""
    if isinstance(average, AllReduce):
        return tuning.PULL
    if compress != "1bit":
        return 1.0
    is_undirected = isinstance(average.topology, Undirected)
    return tuning.PULL_ONE_BIT_GOSSIP if is_undirected else tuning.PULL_ONE_BIT_DIRECTED


def quantized_gradients(bits: int = 4, *, check_identical: bool = True) -> Method:
    """Keep the workers identical, as DDP does, and send gradients between nodes in 2, 4 or 8 bits.

    Args:
        bits: 4 sends about 1/7.5 of DDP's bytes in fp32, 8 sends 1/3.9, and 2 sends 1/14.
            With 2 bits, a training may need more steps. 32 rounds nothing, and sends as much as
            DDP: a job can begin with that, and change its method later.
        check_identical: Compare checksums of the workers' parameters in a few early steps, after a
            load, and in every 128th step, and warn once if they differ. It changes no result.
    """
    if bits is None:
        raise TypeError("bits is None; it must be 2, 4 or 8; write quantized_gradients(bits=4)")
    return Method(gradient_bits=bits, check_identical=check_identical)


def low_rank_gradients(
    *,
    tolerance: float = 1.0,
    share: float | None = None,
    max_bytes: int | Literal["link"] | None = None,
    check_identical: bool = True,
) -> Method:
    """Keep the workers identical, as DDP does, and send thin factors of their gradients.

    Consensus control chooses the rank of each matrix. What gains nothing from factors, or would
    lose accuracy by them, travels in 4 bits, as under :func:`quantized_gradients`.

    Args:
        tolerance: A factor on the default target. Above 1, steps send less, and the loss rises.
        share: Turn control off, and let the factors of each matrix take this fraction of the bytes
            of its signs. So ``share=1 / 8`` sends about 1/256 of DDP's bytes in fp32.
        max_bytes: Cap on the payload that a worker sends per step; "link" measures what the link
            can hide behind a step. It lowers the ranks, down to 1, and warns if that keeps the
            distance above the target. Whatever has to travel in 4 bits still does.
        check_identical: As for :func:`quantized_gradients`.
    """
    low_rank = LowRank(tolerance, share, max_bytes)
    return Method(gradient_bits=4, check_identical=check_identical, low_rank=low_rank)


def streaming(
    period: int = 2,
    *,
    pull: float = tuning.PULL,
    translate: bool = True,
    compress: str | None = "fp16",
    topology: AnyTopology | None = None,
    delay: int = 1,
) -> Method:
    """``controlled_streaming(share=1 / period)``, with a choice of the message and of the pull.

    Every step averages one of ``period`` parts of the model while gradients are computed.

    Args:
        period: Steps until a parameter is averaged again.
        pull: How far a worker moves toward the average, in (0, 2); see :class:`Parts`. By default
            1.5. Over a graph it is 1, or with "1bit" 0.75 (0.5 if the graph is directed).
        translate: Rescale the settings of an adaptive optimizer to a worker's batch size.
        compress: "fp16", "bf16", None for fp32, or with error feedback "int8" or "1bit".
        topology: Gossip over this graph. Each part goes through all phases of a time-varying one.
        delay: With "1bit", the number of steps that a round may stay in flight; at most ``period``.
    """
    period = integer(period, "period", "streaming(period=4)")
    method = controlled_streaming(share=1 / period, translate=translate, topology=topology)
    if pull is tuning.PULL:  # it was not given
        pull = _pull_of(method.average, compress)
    return replace(method, compress=compress, parts=Parts(period, pull, delay))


def local_sgd(period: int, **options: Unpack[Options]) -> Method:
    """Local SGD: every ``period`` steps all workers take their mean, ``x_m <- x_A``.

    The options are ``state``, ``overlap``, ``delay`` and ``compress`` of :class:`Method`.
    Source: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019.
    """
    return Method(timing=Every(period), **options)


def post_local(until: int, period: int = 16, **options: Unpack[Options]) -> Method:
    """Post-local SGD: average after each step up to step ``until``, then every ``period`` steps.

    It takes the options of :func:`local_sgd`. Source: Lin et al., "Don't Use Large Mini-Batches,
    Use Local SGD", ICLR 2020 (they switch at half of training).
    """
    return Method(timing=PostLocal(until, period), **options)


def quadratic_sync(coefficient: float, min_period: int = 4, **options: Unpack[Options]) -> Method:
    """Local SGD whose period grows as the learning rate falls (QSR).

    The period is ``max(min_period, floor((coefficient / lr)^2))`` steps, so the coefficient is
    positive and in units of the learning rate. It takes the options of :func:`local_sgd`.

    Source: Gu et al., "A Quadratic Synchronization Rule for Distributed Deep Learning", ICLR 2024
    (for ViT: a coefficient of 0.0175, with a peak learning rate of 0.008).
    """
    return Method(timing=QuadraticSync(coefficient, min_period), **options)


def gossip_sgd(
    topology: AnyTopology,
    period: int = 1,
    exchanges: int = 1,
    accelerated: bool = False,
    **options: Unpack[Options],
) -> Method:
    """Decentralized SGD: average with the neighbours in a graph, ``x_i <- sum_j w_ij x_j``.

    Source: Lian et al., NeurIPS 2017, arXiv 1705.09056.

    Args:
        topology: The graph, its name, or a networkx graph over the ranks.
        period: Steps between rounds.
        exchanges: Exchanges in a round.
        accelerated: Weight the exchanges so that they mix fastest; for a fixed, undirected graph.
        **options: As for :func:`local_sgd`.
    """
    average = Gossip(_resolve(topology), bool(accelerated))
    return Method(Every(period), average, control=Fixed(exchanges), **options)


def consensus_control(
    topology: AnyTopology,
    target: float | Target = GradientNorm(0.25),
    during: tuple[float, float] = (0.0, 0.5),
    max_exchanges: int = 16,
    period: int = 1,
    accelerated: bool | None = None,
    **options: Unpack[Options],
) -> Method:
    """Gossip that exchanges until the consensus distance is below its target.

    Source: Kong et al., "Consensus Control for Decentralized Deep Learning", ICML 2021.

    Args:
        topology: The graph, its name, or a networkx graph over the ranks.
        target: Upper limit for the consensus distance Xi: a number, or a ``GradientNorm``.
            ``math.inf`` only measures the distance.
        during: The phase of training with control, as two fractions of ``total_steps``.
        max_exchanges: The most exchanges in a round; above 1,000,000 there is no limit.
        period: Steps between rounds.
        accelerated: Weight the exchanges of a round so that together they mix fastest. On by
            default if the topology is fixed and undirected.
        **options: As for :func:`local_sgd`.
    """
    graph = _resolve(topology)
    if accelerated is None:
        accelerated = isinstance(graph, Undirected)
    control = KeepBelow(target, during, max_exchanges)
    return Method(Every(period), Gossip(graph, accelerated), control=control, **options)


def dsgd_ac(
    topology: AnyTopology,
    lr_reference: float,
    power: float = 3.0,
    start: int = 0,
    minimum: float = 0.0,
) -> Method:
    """Gossip over ``topology`` whose mixing decays with the learning rate (adaptive consensus).

    ``x <- (1 - g) x + g W x`` before each local step, with ``g = 1`` up to step ``start``, and then
    ``g = minimum + (1 - minimum) (lr / lr_reference)^power``. Set ``lr_reference`` to the peak
    learning rate. Source: Wang & Johansson, arXiv 2602.02899 (power 3, start after 10 epochs).
    """
    force = Force(pull=LrPower(lr_reference, power, minimum, start))
    return Method(Every(1), Gossip(_resolve(topology)), force, mix_first=True)


_RADIUS = 5.0
_PULL = 0.1


def dppf(
    period: int = 4,
    *,
    radius: float | Schedule = _RADIUS,
    pull: float | Schedule = _PULL,
    alpha: float | Schedule | None = None,
    lam: float | Schedule | None = None,
    average: Average = AllReduce(),
    topology: AnyTopology | None = None,
    exchanges: int = 1,
    stream: bool = False,
    **options: Unpack[Options],
) -> Method:
    """DPPF: pull the workers together and push them apart, around a wide valley.

    A round computes ``x_m <- x_m + alpha (x_C - x_m) + lambda (x_m - x_A) / ||x_m - x_A||``. With
    ``lam`` it is the paper's method: alpha is fixed, and lambda rises as
    ``lam (1 - cos(pi t / T)) / 2``, or is constant without ``total_steps``. Without ``lam`` it is
    our variant, in which alpha falls from 1 and the radius rises from 0. **Pass ``total_steps``**:
    without it both follow the learning rate, and a constant rate gives no push.

    Source: Dimlioglu & Choromanska, "Communication-Efficient Distributed Training for Collaborative
    Flat Optima Recovery in Deep Learning", UAI 2026.

    Args:
        period: Steps between rounds.
        radius: Final distance from the mean, as a multiple of a worker's drift between two rounds.
        pull: Final alpha, in (0, 1].
        alpha: The paper's name for ``pull``.
        lam: Final push lambda, in place of ``radius``. The workers settle at ``lam / alpha``.
        average: What the workers are pulled to: the mean, ``Leader()``, ``FlatMean()`` or
            ``MovingCentre()``.
        topology: Average over neighbours in this graph; the gossip average also replaces x_A.
        exchanges: Exchanges per round, with a topology.
        stream: Pull and push one of ``period`` parts in each step, by default in one bit.
        **options: As for :func:`local_sgd`.
    """
    if topology is not None and average != AllReduce():
        raise ValueError(
            f"dppf() was given average={average} and topology={topology!r}, which are both what "
            "workers are pulled to; leave one of them out"
        )
    if topology is not None:
        average = Gossip(_resolve(topology))
    force = _dppf_force(radius, pull, alpha, lam)
    if not stream:
        return Method(Every(period), average, force, Fixed(exchanges), **options)
    chosen: Options = {"overlap": True, "compress": "1bit", **options}
    # Signs carry 2 / pi of a difference, so a pull of 1.5 restores the paper's strengths.
    pull = _pull_of(average, "1bit") if chosen["compress"] == "1bit" else 1.0
    parts = Parts(integer(period, "period", "dppf(period=4)"), pull)
    return Method(Every(1), average, force, Fixed(exchanges), parts=parts, **chosen)


def _dppf_force(
    radius: float | Schedule,
    pull: float | Schedule,
    alpha: float | Schedule | None,
    lam: float | Schedule | None,
) -> Force:
    if alpha is not None and pull not in (_PULL, alpha):
        raise ValueError(f"dppf() got {pull=} and {alpha=}, which mean the same; leave one out")
    if lam is not None and radius != _RADIUS:
        raise ValueError(f"dppf() got {radius=} and {lam=}, which both set the push; leave one out")
    pull, name = (pull, "pull") if alpha is None else (alpha, "alpha")
    final_pull = _schedule(pull, name=name)
    if lam is not None:
        return Force(final_pull, _schedule(lam, CosineUp, "lam"))
    force = Force(final_pull, radius=_schedule(radius, Annealed, "radius"))  # refuses pull=0
    return replace(force, pull=_schedule(pull, partial(Annealed, start=1.0)))


def lsgd(period: int = 4, pull: float | Schedule = 0.1, **options: Unpack[Options]) -> Method:
    """Leader SGD: every ``period`` steps, ``x_m <- x_m + pull (x_leader - x_m)``.

    Call ``optimizer.report_loss(loss)`` before each step; see :class:`Leader`. The options are
    those of :func:`local_sgd`.
    """
    return Method(Every(period), Leader(), Force(_schedule(pull, name="pull")), **options)


def easgd(
    period: int = 4,
    pull: float | Schedule = 0.1,
    rate: float = 0.43,
    **options: Unpack[Options],
) -> Method:
    """Elastic averaging SGD: every ``period`` steps, ``x_m <- x_m + pull (c - x_m)``.

    The centre c is a :class:`MovingCentre` with this ``rate``. The paper has ``pull = rate / n``.
    The options are those of :func:`local_sgd`.
    """
    return Method(Every(period), MovingCentre(rate), Force(_schedule(pull, name="pull")), **options)


def mgrawa(period: int = 32, pull: float | Schedule = 0.5, **options: Unpack[Options]) -> Method:
    """MGRAWA: every ``period`` steps, pull the workers toward their :class:`FlatMean`.

    With a period of 4, DPPF's paper found a ``pull`` between 0.05 and 0.1 best. The options are
    those of :func:`local_sgd`.
    """
    return Method(Every(period), FlatMean(), Force(_schedule(pull, name="pull")), **options)


_NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)


def diloco(
    period: int = 500,
    outer: OuterOptimizer = _NESTEROV,
    topology: AnyTopology | None = None,
    **options: Unpack[Options],
) -> Method:
    """DiLoCo: every ``period`` steps, an outer optimizer steps along the workers' mean change.

    ``outer`` makes that optimizer from a list of flattened tensors. It must work elementwise,
    without a closure. With a ``topology``, each worker averages with its neighbours, and has an
    outer optimizer of its own. The options are those of :func:`local_sgd`.

    Source: Douillard et al., 2023, arXiv 2311.08105.
    """
    average = AllReduce() if topology is None else Gossip(_resolve(topology))
    return Method(Every(period), average, outer=Outer(outer), **options)


def slowmo(
    period: int = 48,
    momentum: float = 0.5,
    lr: float = 1.0,
    topology: AnyTopology | None = None,
    **options: Unpack[Options],
) -> Method:
    """SlowMo: local SGD with a slow momentum over rounds.

    ``u <- momentum u + (x_before - x_A) / lr_t``, then ``x <- x_before - lr lr_t u``, where lr_t is
    the learning rate of the step. ``momentum`` is the paper's beta, in [0, 1), and ``lr`` its slow
    learning rate alpha. The other arguments are those of :func:`diloco`.

    Source: Wang et al., ICLR 2020, arXiv 1910.00643.
    """
    not_negative(momentum, "momentum", "slowmo(momentum=0.5)")
    not_negative(lr, "lr", "slowmo(lr=1.0)")
    outer = partial(torch.optim.SGD, lr=lr, momentum=momentum)
    method = diloco(period, outer, topology, **options)
    return replace(method, outer=Outer(outer, follows_lr=True))
