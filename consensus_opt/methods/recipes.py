"""The named recipes: each returns a :class:`Method` with the components of its paper."""

from __future__ import annotations

import warnings
from dataclasses import replace
from functools import partial
from typing import TypeAlias, TypedDict

import networkx as nx
import torch
from typing_extensions import Unpack

from consensus_opt.deprecation import moved
from consensus_opt.errors import integer, not_negative
from consensus_opt.methods import tuning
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
from consensus_opt.methods.method import Method as Method  # older pickles look for it here
from consensus_opt.methods.outer import Outer, OuterOptimizer
from consensus_opt.methods.parts import Parts
from consensus_opt.methods.schedules import Annealed, CosineUp, LrPower, Schedule
from consensus_opt.methods.schedules import schedule as _schedule
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.timing import Every, PostLocal, QuadraticSync
from consensus_opt.topology.graphs import Topology, Undirected
from consensus_opt.topology.lookup import topology as _resolve

AnyTopology: TypeAlias = str | nx.Graph | Topology
"""A topology, its name, or a networkx graph over the ranks."""

__getattr__ = moved(__name__, POLICIES="consensus_opt.methods.method.POLICIES")


class Options(TypedDict, total=False):
    """Options that methods take in addition to their own arguments: fields of :class:`Method`."""

    state: str
    overlap: bool
    delay: int
    compress: str | None


def controlled_streaming(
    *,
    target: float | None = None,
    max_bytes: int | None = None,
    max_exchanges: int = 4,
    topology: AnyTopology | None = None,
    delay: int = 2,
    translate: bool = True,
    share: float | None = None,
    wait: bool = False,
    tolerance: float = 1.0,
) -> Method:
    """The recommended method: one bit per parameter, for only as many as keep workers close.

    Keep the settings that you use with DDP. In every step the workers exchange a fraction of the
    model while they compute gradients. Control chooses that fraction. If the whole model
    is not enough, the step blocks on its exchange. See :class:`Steering`.

    Args:
        target: The consensus distance to hold, as a multiple of the largest local step. By default
            it follows from how the workers' mean moves; prefer ``tolerance`` to change it.
        max_bytes: Cap on the payload that a worker sends per step. It warns if the cap keeps the
            distance above the target.
        max_exchanges: The most bits per parameter that a blocking step sends; 0 never blocks.
        topology: Gossip over this fixed graph instead of averaging over all workers.
        delay: Number of steps that a round may stay in flight while later rounds start. It evens
            out late rounds, and hides no latency. A round with more than ``1 / delay`` of the model
            is applied sooner.
        translate: Rescale the optimizer's settings, so that the workers' mean moves as DDP's model
            does. With ``target`` or ``share``, only those of Adam and AdamW.
        share: Turn control off, and send this fraction of the model in each step. Above 1 it is the
            number of exchanges that each step waits for.
        wait: With ``share=1``, wait for the exchange.
        tolerance: A factor on the default target. Above 1, steps send and wait less, and the loss
            rises; ``consensus-opt plan`` says which is fastest behind your link.
    """
    if tolerance == 0:
        raise ValueError(
            f"tolerance is {tolerance!r}; it must be above 0, and for identical workers there is "
            "the method quantized_gradients; write quantized_gradients()"
        )
    method = streaming(tuning.PARTS, translate=translate, compress="1bit", topology=topology)
    assert method.parts is not None
    control = Steering(target, max_bytes, max_exchanges, share, wait, tolerance)
    return replace(method, control=control, parts=replace(method.parts, delay=delay))


def quantized_gradients(bits: int = 4, *, column_scales: bool | None = None) -> Method:
    """Keep the workers identical, as DDP does, and send gradients between nodes in 4 or 8 bits.

    A node averages its gradients in full precision. During the backward pass each of its ranks
    sends one shard, in blocks of 64 values with one scale, and keeps the rounding error for the
    next step (error feedback). All ranks get bitwise identical gradients, so the rest of a script
    works as it did.

    Args:
        bits: 4 sends 1/7.5 of DDP's bytes in fp32, and 8 sends 1/3.9.
        column_scales: Scale each column of a matrix by a power of two, so that the gradients of
            small inputs survive beside those of large ones. It is on by default for 4 bits, and
            False gives the numbers of release 0.4.0. 8 bits do not take it.
    """
    if bits is None:
        raise TypeError("bits is None; it must be 4 or 8; write quantized_gradients(bits=4)")
    return Method(gradient_bits=bits, column_scales=column_scales)


def streaming(
    period: int = 2,
    *,
    pull: float = tuning.PULL,
    translate: bool = True,
    compress: str | None = "fp16",
    topology: AnyTopology | None = None,
    delay: int = 1,
) -> Method:
    """In every step, average one of ``period`` parts of the model while gradients are computed.

    Keep the settings that you use with DDP. The link is loaded evenly, and a step waits at most for
    the round that the previous step launched.

    Sources: Douillard et al., "Streaming DiLoCo with overlapping communication", 2025 (parts in
    turn); Marek et al., "Small Batch Size Training for Language Models", 2025 (beta2).

    Args:
        period: Steps until a parameter is averaged again. In fp16 a step sends 1 / (2 period) of
            DDP's bytes: by default a quarter.
        pull: How far a worker moves toward the average, in (0, 2); see :class:`Parts`. By default
            1.5. Over a graph it is 1, or with "1bit" 0.75 (0.5 if the graph is directed).
        translate: Rescale the learning rate, weight decay and beta2 of Adam and AdamW to a worker's
            batch size. Other optimizers keep their settings.
        compress: What is sent: "fp16", "bf16", None for fp32, or with error feedback "int8" or
            "1bit".
        topology: Gossip over this graph instead of averaging over all workers. Each part goes
            through all phases of a time-varying one.
        delay: With "1bit", the number of steps that a round may stay in flight; at most ``period``.
    """
    average = AllReduce() if topology is None else Gossip(_resolve(topology))
    pull = _streamed_pull(average, compress) if pull is tuning.PULL else pull  # unless given
    parts = Parts(integer(period, "period", "streaming(period=4)"), pull, delay)
    return Method(
        average=average, overlap=True, compress=compress, parts=parts, translate=translate
    )


def _streamed_pull(average: Average, compress: str | None) -> float:
    if isinstance(average, AllReduce):
        return tuning.PULL
    if compress != "1bit":
        return 1.0
    is_undirected = isinstance(average.topology, Undirected)
    return tuning.PULL_ONE_BIT_GOSSIP if is_undirected else tuning.PULL_ONE_BIT_DIRECTED


def local_sgd(period: int, **options: Unpack[Options]) -> Method:
    """Local SGD: every ``period`` steps all workers take their mean, ``x_m <- x_A``.

    Source: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019.

    Args:
        period: Steps between rounds (tau), at least 1.
        **options: ``state``, ``overlap``, ``delay`` and ``compress`` of :class:`Method`.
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

    Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?",
    NeurIPS 2017.

    Args:
        topology: The graph, its name ("ring", "one_peer_exponential", "base2", "torus:4", ...)
            or a networkx graph over the ranks.
        period: Steps between rounds.
        exchanges: Exchanges in a round.
        accelerated: Weight the exchanges of a round so that together they mix fastest; needs a
            fixed, undirected topology.
        **options: ``state``, ``overlap``, ``delay`` and ``compress`` of :class:`Method`.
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
        target: Upper limit for the consensus distance Xi: a number, or a multiple of the gradient
            norm phi. ``math.inf`` only measures the distance.
        during: The phase of training with control, as two fractions of ``total_steps``.
        max_exchanges: Maximum number of exchanges per round.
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
    """D-SGD whose mixing decays with the learning rate (adaptive consensus).

    ``x <- (1 - g) x + g W x`` before each local step, with ``g = 1`` up to step
    ``start``, and then ``g = minimum + (1 - minimum) (lr / lr_reference)^power``.
    In the noise-dominated regime the distance then follows ``lr / sqrt(g)``.

    Source: Wang & Johansson, arXiv 2602.02899 (power 3, start after 10 epochs).

    Args:
        topology: The graph, its name, or a networkx graph over the ranks.
        lr_reference: Learning rate at which workers mix fully: the peak.
        power: How fast the mixing decays.
        start: Step from which it decays.
        minimum: Smallest g.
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

    Every ``period`` steps ``x_m <- x_m + alpha (x_C - x_m) + lambda (x_m - x_A) / ||x_m - x_A||``.
    The model to evaluate is the mean x_A, ``with optimizer.averaged():``.

    With ``lam`` it is the paper's method: alpha is fixed, and lambda rises as
    ``lam (1 - cos(pi t / T)) / 2``, or is constant without ``total_steps``. The radius settles at
    ``lam / alpha``, in units of the parameters, and has to be tuned for each model.

    Without ``lam`` it is our variant. Workers settle at ``radius`` times the drift, which is how
    far the steps between two rounds move a worker from the mean; less in the first 100 rounds.
    Alpha falls from 1 to ``pull`` and the radius rises from 0, on a cosine schedule. **Pass
    ``total_steps``**: without it both follow the learning rate, and a constant rate gives no push.

    Source: Dimlioglu & Choromanska, "Communication-Efficient Distributed Training for Collaborative
    Flat Optima Recovery in Deep Learning", UAI 2026.

    Args:
        period: Steps between rounds (tau).
        radius: Final radius, as a multiple of the drift.
        pull: Final alpha, in (0, 1].
        alpha: The paper's name for ``pull``.
        lam: Final push lambda, at least 0, in units of the parameters; in place of ``radius``.
            ``Constant(0.5)`` of :mod:`consensus_opt.methods.schedules` has no ramp-up.
        average: What the workers are pulled to, x_C: the mean, ``Leader()``, ``FlatMean()`` or
            ``MovingCentre()``. A leader also replaces x_A in the push.
        topology: Average over neighbours in this graph; the gossip average also replaces x_A.
        exchanges: Exchanges per round, with a topology.
        stream: Pull and push one of ``period`` parts in each step, in the background and by
            default with one bit per parameter.
        **options: ``state``, ``overlap``, ``delay`` and ``compress`` of :class:`Method`.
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
    streamed: Options = {"overlap": True, "compress": "1bit", **options}
    # Signs carry 2 / pi of a difference, so a pull of 1.5 restores the paper's strengths.
    pull = _streamed_pull(average, "1bit") if streamed["compress"] == "1bit" else 1.0
    parts = Parts(integer(period, "period", "dppf(period=4)"), pull)
    return Method(Every(1), average, force, Fixed(exchanges), parts=parts, **streamed)


def _dppf_force(
    radius: float | Schedule,
    pull: float | Schedule,
    alpha: float | Schedule | None,
    lam: float | Schedule | None,
) -> Force:
    if alpha is not None and pull not in (_PULL, alpha):
        warnings.warn(f"dppf() ignores {pull=} beside {alpha=}; leave one out", stacklevel=3)
    if lam is not None and radius != _RADIUS:
        warnings.warn(f"dppf() ignores {radius=} beside {lam=}; leave one out", stacklevel=3)
    pull, name = (pull, "pull") if alpha is None else (alpha, "alpha")
    final_pull = _schedule(pull, name=name)
    if lam is not None:
        return Force(final_pull, _schedule(lam, CosineUp, "lam"))
    force = Force(final_pull, radius=_schedule(radius, Annealed, "radius"))  # refuses pull=0
    return replace(force, pull=_schedule(pull, partial(Annealed, start=1.0)))


def lsgd(period: int = 4, pull: float | Schedule = 0.1, **options: Unpack[Options]) -> Method:
    """Leader SGD: pull the workers to the one with the lowest training loss; see :class:`Leader`.

    ``dppf(average=Leader())`` pushes them away from the leader too.
    """
    return Method(Every(period), Leader(), Force(_schedule(pull, name="pull")), **options)


def easgd(
    period: int = 4,
    pull: float | Schedule = 0.1,
    rate: float = 0.43,
    **options: Unpack[Options],
) -> Method:
    """Elastic averaging SGD: pull the workers to a centre that follows their mean.

    ``x_m <- x_m + pull (c - x_m)``, then ``c <- c + rate (x_A - c)``, both with the values before
    the round. The paper has ``pull = rate / n``. ``dppf(average=MovingCentre())`` pushes them apart
    too. Source: see :class:`MovingCentre`.
    """
    return Method(Every(period), MovingCentre(rate), Force(_schedule(pull, name="pull")), **options)


def mgrawa(period: int = 32, pull: float | Schedule = 0.5, **options: Unpack[Options]) -> Method:
    """MGRAWA: pull the workers to a mean in which those with small gradients count more.

    ``dppf(average=FlatMean())`` pushes them apart too. Source: see :class:`FlatMean`.
    """
    return Method(Every(period), FlatMean(), Force(_schedule(pull, name="pull")), **options)


_NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)


def diloco(
    period: int = 500,
    outer: OuterOptimizer = _NESTEROV,
    topology: AnyTopology | None = None,
    **options: Unpack[Options],
) -> Method:
    """DiLoCo: local steps, and once a round a step of an outer optimizer.

    Its pseudo-gradient is ``x_before - x_A``, the workers' mean change since the last round. It
    sees each parameter flattened. Memory: one more model, and the outer optimizer's state.

    Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models",
    2023 (AdamW inside; over a graph, each worker has an outer optimizer of its own).

    Args:
        period: Steps between rounds.
        outer: Makes the outer optimizer from a list of tensors: any that works elementwise and
            needs no closure, such as Adam. By default SGD with Nesterov momentum 0.9
            and a learning rate of 0.7.
        topology: Average over neighbours in this graph instead of over all workers.
        **options: As for :func:`local_sgd`.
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

    Source: Wang et al., "SlowMo: Improving Communication-Efficient Distributed SGD with Slow
    Momentum", ICLR 2020.
    """
    not_negative(momentum, "momentum", "slowmo(momentum=0.5)")
    not_negative(lr, "lr", "slowmo(lr=1.0)")
    outer = partial(torch.optim.SGD, lr=lr, momentum=momentum)
    method = diloco(period, outer, topology, **options)
    return replace(method, outer=Outer(outer, follows_lr=True))
