"""A method is a value made of independent components, and a recipe is a combination of them."""

from dataclasses import dataclass, field, fields
from typing import Any

from consensus_opt.compression.parameters import KINDS, LOW_RANK, model_compressor
from consensus_opt.errors import integer_field, switch_fields
from consensus_opt.methods import tuning
from consensus_opt.methods.auto import Auto
from consensus_opt.methods.averaging import (
    AllReduce,
    Average,
    FlatMean,
    Gossip,
    Leader,
    MovingCentre,
)
from consensus_opt.methods.control import Control, Fixed, GradientNorm, KeepBelow
from consensus_opt.methods.description.writing import as_text, each_described
from consensus_opt.methods.force import Force
from consensus_opt.methods.low_rank import LowRank
from consensus_opt.methods.outer import Outer
from consensus_opt.methods.parts import Parts, check_pull
from consensus_opt.methods.schedules import Constant, LrPower
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.timing import Every, PostLocal, QuadraticSync, Timing
from consensus_opt.migrations.pickles import upgrade_method
from consensus_opt.topology.graphs import Topology

_COMPONENTS = {"timing": "next_round", "average": "matrices", "force": "pull", "control": "decide"}
EXACT_BITS = 32
"""The value of ``gradient_bits`` with which nothing is quantized."""
POLICIES = ("local", "average", "quasi_global", "control_variates")
_RECIPES = {
    KeepBelow: "consensus_control",
    Leader: "lsgd",
    FlatMean: "mgrawa",
    MovingCentre: "easgd",
    LrPower: "dsgd_ac",
    PostLocal: "post_local",
    QuadraticSync: "quadratic_sync",
}
"""Components that only one recipe has."""


@dataclass(frozen=True)
class Method:
    """What the workers send to each other; functions such as ``dppf()`` return one.

    Attributes:
        timing: When a round is due.
        average: How the average x_C is formed.
        force: Pull toward x_C and push away from the mean.
        control: How much a round sends: the number of exchanges, or the fraction of the model.
        state: Whether the optimizer's momentum and moments stay "local", or rounds "average" them
            too. "quasi_global" and "control_variates" are corrections for non-IID data.
        mix_first: Run a due round before the local update: ``x <- mix(x) - update(x)``.
        overlap: Run that round while the step's gradients are computed, with the same result. It
            takes the memory of two more models.
        delay: Keep a round in flight for this many local steps, at most the period, and then add
            the change that it computed. It takes the memory of two more models.
        compress: Send "bf16", "fp16", "int8" or, with ``parts``, "1bit" instead of fp32. Over a
            graph, workers then agree only up to the rounding error. ``controlled_streaming()``
            also takes "low_rank".
        outer: An optimizer that steps once per round, along the change of the average.
        parts: Split the parameters into parts, which rounds average in turn.
        translate: Rescale the optimizer's settings from the global batch to that of one worker.
        gradient_bits: Keep the workers identical, by averaging their gradients in 2, 4 or 8 bits,
            or exactly in 32. There are no rounds then, so all other fields keep their defaults.
        check_identical: False turns off the check that quantized gradients keep workers identical.
        exact_mean: False sends the mean model in few bits, if the workers send one-bit messages.
        auto: The settings of ``auto()``, which starts with ``gradient_bits=4`` and then chooses.
        round_trip: The steps from the launch of a streamed round until it is applied and the next
            begins. Above 1, ``timing`` has to be ``PostLocal(1, round_trip)``.
        low_rank: The settings of ``low_rank_gradients()``, whose factors have ``gradient_bits=4``.
    """

    timing: Timing = Every(1)
    average: Average = AllReduce()
    force: Force = Force()
    control: Control = Fixed(1)
    state: str = "local"
    mix_first: bool = False
    overlap: bool = False
    delay: int = 0
    compress: str | None = None
    outer: Outer | None = None
    parts: Parts | None = None
    translate: bool = False
    gradient_bits: int | None = None
    check_identical: bool = field(default=True, repr=False)  # it changes no result
    exact_mean: bool = field(default=True, repr=False)  # it does not change the training
    auto: Auto | None = None
    round_trip: int = field(default=1, repr=False)  # the timing shows it
    low_rank: LowRank | None = None

    @property
    def weighs_by(self) -> str | None:
        """What the average weighs workers by: "loss", "gradients", or None for equal weights."""
        return getattr(self.average, "by", None)

    @property
    def uses_gradients(self) -> bool:
        """Whether gradients are measured in every step."""
        return self.control.uses_gradients or self.weighs_by == "gradients"

    @property
    def topology(self) -> Topology | None:
        """The graph of the average; None for an all-reduce."""
        return getattr(self.average, "topology", None)

    @property
    def average_keeps(self) -> tuple[str, ...]:
        """Names of the buffers that the average updates in each round, such as a moving centre."""
        return tuple(getattr(self.average, "keeps", ()))

    @property
    def keeps(self) -> list[str]:
        """Names of buffers of the model's size: the outer "start", and those of the average."""
        return [*(["start"] if self.outer else []), *self.average_keeps]

    @property
    def compresses_over(self) -> Topology | None:
        """The graph whose neighbours keep references of each other for error feedback, if any."""
        return self.topology if self.compress and KINDS[self.compress].needs_fixed_graph else None

    @property
    def remembers_others(self) -> bool:
        """Whether the state is specific to a worker, and invalid on another one."""
        return self.compresses_over is not None or self.state == "control_variates"

    @property
    def cycle(self) -> int:
        """Number of rounds in which each element of the model is averaged once."""
        return self.parts.number if self.parts else 1

    @property
    def adds_differences(self) -> bool:
        """Whether a round ends with ``x += pull * (average - x)``, for x as it was sent."""
        return self.parts is not None

    @property
    def steering(self) -> Steering | None:
        """The control, if it chooses the share of the model that a round sends."""
        return self.control if isinstance(self.control, Steering) else None

    @property
    def follows_link(self) -> bool:
        """Whether control takes its budget from the link, which rare messages then spare too."""
        return self.steering is not None and self.steering.follows_link

    @property
    def is_for_far_links(self) -> bool:
        """Whether ``exact_mean=False`` may send fewer than 4 bits."""
        return self.follows_link or self.compress == LOW_RANK

    @property
    def measures_updates(self) -> bool:
        """Whether streamed rounds need to know how far each local step has moved a worker."""
        return self.adds_differences and (self.pushes or bool(model_compressor(self.compress)))

    @property
    def pushes(self) -> bool:
        """Whether workers are pushed apart at any time of training."""
        return max((self.force.radius or self.force.push).bounds) > 0

    @property
    def ignores_total_steps(self) -> bool:
        """Whether results are the same whether or not ``total_steps`` is set."""
        schedules = self.force.pull, self.force.push, self.force.radius or Constant(0.0)
        target = getattr(self.control, "target", 0.0)
        return (
            all(type(each) in (Constant, LrPower) for each in schedules)
            and type(self.timing) in (Every, PostLocal)
            and type(self.control) in (Fixed, KeepBelow, Steering)
            and type(target) in (float, GradientNorm, type(None))
        )

    @property
    def keeps_workers_identical(self) -> bool:
        """Whether the workers average their gradients in every step, and so need no rounds."""
        return self.gradient_bits is not None

    @property
    def may_send_factors(self) -> bool:
        """Whether the workers send low-rank gradients, or may choose to."""
        return self.low_rank is not None or (self.auto is not None and self.auto.max_gap > 0)

    @property
    def needs_identical_workers(self) -> bool:
        """Whether the workers have to begin from one model: nothing would remove a difference."""
        return self.keeps_workers_identical or bool(self.keeps)

    @property
    def _sends_one_part(self) -> bool:
        return self.control == Steering(share=1 / self.cycle)

    @property
    def name(self) -> str:
        """The recipe that makes methods of this kind."""
        if self.auto is not None:
            return "auto"
        if self.gradient_bits:
            return "quantized_gradients" if self.low_rank is None else "low_rank_gradients"
        if self.pushes:
            return "dppf"
        if self.parts is not None:
            has_own_parts = self.cycle != tuning.PARTS or not model_compressor(self.compress)
            is_fixed = self.steering is None or (self._sends_one_part and has_own_parts)
            return "streaming" if is_fixed else "controlled_streaming"
        if self.outer is not None:
            return "slowmo" if self.outer.follows_lr else "diloco"
        kinds = map(type, (self.control, self.average, self.force.pull, self.timing))
        usual = "local_sgd" if self.topology is None else "gossip_sgd"
        return next((_RECIPES[kind] for kind in kinds if kind in _RECIPES), usual)

    def __str__(self) -> str:
        """Return a call with the fields that do not have their default, as ``--method`` takes."""
        given = {each.name: getattr(self, each.name) for each in fields(self)}
        changed = {name: value for name, value in given.items() if value != getattr(Method, name)}
        return as_text({"type": "Method", **each_described(changed)})

    def validate(self, size: int) -> None:
        self.average.validate(size)
        graph = self.compresses_over
        accelerated = getattr(self.average, "accelerated", False)
        if graph is not None and (accelerated or graph.cycle(size) != 1):
            raise ValueError(
                f"compress is {self.compress!r}, whose error feedback needs a fixed graph, and the "
                f"weights of {self.average} change; write the graph 'ring', or compress='bf16'"
            )
        if self.parts is not None and self.topology is not None:
            check_pull(self.parts.pull * self.force.pull.bounds[1], self.topology, size)

    def __post_init__(self) -> None:
        switch_fields(self, "mix_first", "overlap", "translate")
        for component, needed in _COMPONENTS.items():
            if not hasattr(value := getattr(self, component), needed):
                raise TypeError(
                    f"{component} is {value!r}, which has no {needed}; write for example "
                    "Method(Every(4), Gossip(Ring()), Force(), Fixed(1)), or gossip_sgd('ring')"
                )
        if self.state not in POLICIES:
            raise ValueError(
                f"the policy for optimizer state is {self.state!r}; it must be one of {POLICIES}; "
                "write gossip_sgd('ring', state='average') to average momentum and moments too"
            )
        if self.compress not in (None, *KINDS):
            raise ValueError(
                f"compress is {self.compress!r}; it must be one of {tuple(KINDS)}; write "
                "local_sgd(4, compress='bf16')"
            )
        self._default_to_one_part()
        self._check_background()
        self._check_low_rank()
        self._check_parts()
        self._check_round_trip()
        self._check_gradient_bits()
        self._check_switch("check_identical", recipe="quantized_gradients")
        self._check_exact_mean()

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(upgrade_method(state))
        self._default_to_one_part()

    def _default_to_one_part(self) -> None:
        """Give plain streamed rounds their control, which is a fixed share of one part."""
        if self.parts and (self.control, self.timing) == (Fixed(), Every(1)) and not self.pushes:
            object.__setattr__(self, "control", Steering(share=1 / self.cycle))

    def _check_exact_mean(self) -> None:
        self._check_switch("exact_mean", recipe="controlled_streaming")
        if not self.exact_mean and (
            not model_compressor(self.compress) or self.topology is not None
        ):
            raise ValueError(
                "exact_mean is False, which needs one-bit messages among all workers, and the "
                f"method has compress={self.compress!r} and topology={self.topology}; leave it "
                "out, or write controlled_streaming(exact_mean=False)"
            )

    def _check_switch(self, name: str, recipe: str) -> None:
        given = getattr(self, name)
        if given not in (True, False):
            raise TypeError(
                f"{name} is {given!r}; it must be True or False; write {recipe}({name}=False)"
            )
        switch_fields(self, name)

    def _check_gradient_bits(self) -> None:
        bits = self.gradient_bits
        if self.low_rank is not None and (bits != 4 or not isinstance(self.low_rank, LowRank)):
            raise ValueError(
                f"low_rank is {self.low_rank!r} and gradient_bits is {bits!r}; they must be a "
                "LowRank and 4; write low_rank_gradients()"
            )
        if self.auto is not None and (bits != 4 or self.low_rank is not None):
            raise ValueError(
                f"auto is {self.auto!r}, which chooses how gradients are sent, and the method has "
                f"gradient_bits={bits!r} and low_rank={self.low_rank!r}; write auto()"
            )
        if bits is None:
            return
        if bits not in (2, 4, 8, EXACT_BITS):
            raise ValueError(
                f"bits is {bits!r}; it must be 2, 4 or 8; write quantized_gradients(bits=4), or "
                f"bits={EXACT_BITS} for an exact all-reduce"
            )
        object.__setattr__(self, "gradient_bits", int(bits))
        own = ("gradient_bits", "check_identical", "auto", "low_rank")
        others = (f.name for f in fields(self) if f.name not in own)
        if given := [name for name in others if getattr(self, name) != getattr(Method, name)]:
            raise ValueError(
                f"{given[0]} is {getattr(self, given[0])!r}, which describes rounds, and with "
                "quantized gradients all workers average in every step; leave it out, or write "
                "controlled_streaming(), which also takes a topology"
            )

    def _check_background(self) -> None:
        if self.overlap:
            object.__setattr__(self, "mix_first", True)
        integer_field(self, "delay", "local_sgd(period=16, delay=4)", minimum=0)
        longest = getattr(self.timing, "period", self.delay)
        if self.delay and (self.mix_first or self.delay > longest):
            raise ValueError(
                f"delay is {self.delay}, for rounds that come after the local step and last no "
                f"longer than a period, and the method has {self.timing} and overlap="
                f"{self.overlap}; write local_sgd(period=16, delay=4), or overlap=True alone"
            )
        if (self.overlap or self.delay) and self.state != "local":
            raise ValueError(
                f"state is {self.state!r}, which local steps change while a round is in flight; "
                "write state='local' with overlap or delay"
            )

    def _check_low_rank(self) -> None:
        if self.compress != LOW_RANK:
            return
        if self.steering is None or (self.parts and self.parts.delay > 1):
            raise ValueError(
                f"compress is {LOW_RANK!r}, which needs consensus control and one round at a time, "
                f"and the method has control={self.control} and parts={self.parts}; write "
                f"controlled_streaming(compress={LOW_RANK!r})"
            )
        if self.topology is not None:
            raise ValueError(
                f"compress is {LOW_RANK!r}, for which all workers have to share one reference "
                f"copy, and in the topology {type(self.topology).__name__} each has its own; leave "
                "the topology out, or write compress='1bit'"
            )

    def _check_round_trip(self) -> None:
        integer_field(self, "round_trip", "controlled_streaming(round_trip=4)")
        if self.round_trip == 1:
            return
        if not (self.steering and self.parts and self.timing == PostLocal(1, self.round_trip)):
            raise ValueError(
                f"round_trip is {self.round_trip}, which needs streamed rounds with that period, "
                f"and the method has {self.timing}, {self.control} and parts={self.parts}; write "
                f"controlled_streaming(round_trip={self.round_trip})"
            )
        if self.topology is not None or self.steering.max_exchanges or self.parts.delay > 1:
            raise ValueError(
                f"round_trip is {self.round_trip}, for one round at a time among all workers, and "
                f"the method has topology={self.topology}, {self.control} and {self.parts}; write "
                f"controlled_streaming(round_trip={self.round_trip}) without a topology"
            )

    def _check_parts(self) -> None:
        compresses_model = model_compressor(self.compress) is not None
        if self.parts is None and (compresses_model or self.steering):
            given = (
                f"control is {self.control}" if self.steering else f"compress is {self.compress!r}"
            )
            raise ValueError(
                f"{given}, which only streamed rounds take; write controlled_streaming(), "
                "streaming(compress='1bit') or dppf(stream=True)"
            )
        if self.parts is None:
            return
        is_plain = self.average == (AllReduce() if self.topology is None else Gossip(self.topology))
        if self.outer or not (
            self.overlap and is_plain and (self.steering or self.control == Fixed())
        ):
            given = f"{self.average}, {self.control}, outer={self.outer} and overlap={self.overlap}"
            raise ValueError(
                f"parts is {self.parts}, which needs overlap=True, the mean or plain gossip, one "
                f"exchange or Steering, and no outer optimizer; the method has {given}; write "
                "streaming(), or leave parts out"
            )
        uses = [
            what for what, used in (("Steering", self.steering), ("a push", self.pushes)) if used
        ]
        if len(uses) > 1 or (uses and self.timing != Every(1) and self.round_trip == 1):
            raise ValueError(
                f"parts is {self.parts}, with {' and '.join(uses)} and {self.timing}; it takes "
                "either Steering or a push, with a round in every step; write "
                "controlled_streaming(), or dppf(stream=True)"
            )
        if compresses_model and self.topology is not None and self.parts.pull > 1:
            raise ValueError(
                f"pull is {self.parts.pull}, with which gossip in one bit diverges; it must be at "
                "most 1; write pull=0.75"
            )
        is_steered = self.steering is not None and not self._sends_one_part
        if not compresses_model and (is_steered or self.parts.delay > 1):
            raise ValueError(
                f"compress is {self.compress!r}, and a streamed round takes control or a delay "
                "only in one bit; write compress='1bit'"
            )
