"""What one place prints, every other takes; and any text gives a method or a short ValueError."""

import inspect
import json
import math
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import consensus_opt as co
from consensus_opt.engines.deepspeed import block
from consensus_opt.integrations.from_json import as_method, method_from_json
from consensus_opt.methods.description.calls import RECIPES, as_call, keys_of
from consensus_opt.methods.description.reading import rebuild
from consensus_opt.methods.description.validation import COMPONENTS
from consensus_opt.methods.description.writing import are_same, describe
from consensus_opt.methods.schedules import Annealed, Constant, CosineUp, Linear, LrPower
from consensus_opt.prefix.options import read_method
from consensus_opt.topology import FromGraph, FromMatrix
from tests.support.harness import error_of
from tests.support.thoroughness import examples

pytestmark = pytest.mark.filterwarnings("ignore:dppf.. ignores")


def read_block(given: object) -> co.Method:
    return block.consensus({"consensus": given})[0]


READERS = [read_method, as_method, method_from_json, read_block]
READERS.append(lambda text: read_block({"method": text, "replica_size": "node"}))
STREAM = co.controlled_streaming
TYPED = {
    "auto": co.auto(),
    "auto()": co.auto(),
    " Auto( link = 40, ) ": co.auto(link=40),
    "'auto(link=40)'": co.auto(link=40),
    "{method: auto, link: 4e1}": co.auto(link=40),
    "{'method': 'auto', 'max-gap': .1, 'link': None}": co.auto(max_gap=0.1),
    '{"method": "auto(link=40)", "max_gap": 0.1}': co.auto(max_gap=0.1, link=40),
    "controlled_streaming(share=1/32)": STREAM(share=0.03125),
    'controlled_streaming(share="1 / 32")': STREAM(share=0.03125),
    "controlled_streaming(compress=\u201clow_rank\u201d)": STREAM(compress="low_rank"),
    "controlled-streaming(compress=low-rank, exact_mean=no)": STREAM(
        compress="low_rank", exact_mean=False
    ),
    "controlled_streaming(compress=1bit)": STREAM(),
    "controlled_streaming(max_bytes=10MB)": STREAM(max_bytes=10**7),
    "controlled_streaming(max_bytes=1.5 MiB)": STREAM(max_bytes=3 * 2**19),
    "controlled_streaming(max_bytes=1e7)": STREAM(max_bytes=10**7),
    "controlled_streaming(max_bytes=10_000_000)": STREAM(max_bytes=10**7),
    "controlled_streaming(max_bytes=link)": STREAM(max_bytes="link"),
    "controlled_streaming(max_bytes='link')": STREAM(max_bytes="link"),
    '{"method": "controlled_streaming", "max_bytes": "Link"}': STREAM(max_bytes="link"),
    "gossip_sgd(torus:4, 2)": co.gossip_sgd("torus:4", 2),
    "gossip_sgd([[3/4, 1/4], [1/4, 3/4]])": co.gossip_sgd(FromMatrix([[0.75, 0.25], [0.25, 0.75]])),
    "co.consensus_control(ring, math.inf, (0, 1))": co.consensus_control("ring", math.inf, (0, 1)),
    "Method(Every(4), force=Force(0.5))": co.Method(co.Every(4), force=co.Force(Constant(0.5))),
}


@pytest.mark.parametrize("text", TYPED)
def test_an_ordinary_spelling_has_its_meaning_everywhere(text: str) -> None:
    assert [read(text) for read in READERS] == [TYPED[text]] * len(READERS)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("auto(40)", "has 40: auto needs a name for that; it takes max_gap, link"),
        ("auto(link=40Mbit)", 'link="40Mbit": | valid number | in steps; write link=30'),
        ("auto(link=-1)", "has link=-1: | above 0"),
        ("auto(params=124e6)", "params=124000000.0: auto has no such argument"),
        ("auto link=15.3", "follow 'auto link' | auto(link=40)"),
        ("auto(link=4, link=5)", "link is given twice"),
        ('{"method": "auto(link=4)", "link": 5}', '"link": 5: link is given twice'),
        ("controlled_streaming(share=25%)", 'share="25%": | write share=0.25'),
        ("controlled_streaming(share=1/0)", 'share="1/0": | valid number'),
        ("controlled_streaming(max_bytes=10Mb)", 'max_bytes="10Mb": | \'link\' | "10MB"'),
        ("controlled_streaming(max_bytes=10,000)", "name of an argument | max_bytes=10,'"),
        ("controlled_streaming(share=1, compress=powersgd)", 'has compress="powersgd": | low_rank'),
        ("dppf(average=leeder)", 'did you mean "Leader" | one of AllReduce, Gossip, Leader'),
        ("diloco(outer=SDG(lr=0.7))", "outer=SDG(lr=0.7): | Adam, | SGD"),
        ("dppf(lam=Linear(value=x))", 'lam=Linear(value="x"): value: | valid number'),
        ("[" * 100_000, "100,000 characters, and the limit is 50,000"),
        ('{"method": "auto", "link": ' + "[" * 900 + "]" * 900 + "}", "more than 16 levels"),
        ("dppf(lam=" + "Linear(" * 900, "more than 16 levels"),
        ("x" * 40_000, "x ... x | known are auto"),
        (f"gossip_sgd({'x' * 40_000})", "x ... x | known are complete"),
    ],
    ids=lambda text: text[:40],
)
def test_a_refusal_names_the_argument_the_value_and_what_is_allowed(text: str, said: str) -> None:
    with pytest.raises(ValueError, match=r"^--method ") as refusal:
        read_method(text)
    assert [part for part in said.split(" | ") if part not in str(refusal.value)] == []
    assert len(str(refusal.value)) < 1000


def test_data_that_is_too_deep_is_refused_like_a_text() -> None:
    endless: list[Any] = []
    endless.append(endless)
    for read in method_from_json, read_block:
        with pytest.raises(ValueError, match="more than 16 levels"):
            read({"method": "auto", "link": endless})


@pytest.mark.parametrize(
    "text",
    [
        "auto",
        "auto(max_gap=0.1, link=40.0)",
        "quantized_gradients(bits=8)",
        'controlled_streaming(max_bytes="link", exact_mean=False, compress="low_rank")',
        "controlled_streaming(share=0.25, round_trip=4)",
        "streaming(period=4, compress=None)",
        "dppf(period=8, radius=10.0, pull=0.2)",
        "dppf(lam=0.5, stream=True)",
        "dppf",
        "gossip_sgd(topology=Ring())",
        "consensus_control(topology=Ring(), during=[0.0, 1.0])",
        "controlled_streaming(max_exchanges=2)",
        "dsgd_ac(topology=Ring(), lr_reference=0.1)",
        "slowmo(momentum=0.7)",
        "diloco(outer=Adam(lr=0.1))",
        'local_sgd(period=2, replace={"translate": True})',
    ],
)
def test_a_method_is_printed_as_the_shortest_call_of_its_recipe(text: str) -> None:
    assert as_call(read_method(text)) == text


FRACTIONS = st.floats(1e-6, 1)
SCHEDULES = st.one_of(
    FRACTIONS,
    *(st.builds(each, FRACTIONS) for each in (Constant, Linear, CosineUp, Annealed, LrPower)),
)
GRAPHS = ["ring", "torus:2", "base3", "exponential", FromGraph([(0, 1)]), FromMatrix([[1.0]])]
OUTER = [torch.optim.Adam, partial(torch.optim.AdamW, lr=0.1, betas=(0.5, 0.9), foreach=None)]
ARGUMENTS = {
    "topology": st.sampled_from(GRAPHS),
    "average": st.sampled_from([co.Leader(), co.FlatMean(), co.MovingCentre(0.2)]),
    "outer": st.sampled_from(OUTER),
    "state": st.sampled_from(["average", "quasi_global", "control_variates"]),
    "compress": st.sampled_from([None, "bf16", "int8", "1bit", "low_rank"]),
    "bits": st.sampled_from([2, 8, 32]),
    "max_bytes": st.just("link") | st.integers(1, 2**60),
    "target": FRACTIONS | st.just(math.inf) | st.builds(co.GradientNorm, FRACTIONS),
    "during": st.tuples(st.just(0), FRACTIONS),
    **dict.fromkeys(("pull", "radius", "alpha", "lam"), SCHEDULES),
}
FIELDS = [
    {"timing": co.QuadraticSync(0.002)},
    {"force": co.Force(Constant(0.5))},
    {"control": co.KeepBelow(0.5, meter=co.Sketch(64))},
    {"parts": co.Parts(3, 1.5)},
    {"translate": True},
    {"check_identical": False},
    {"auto": co.auto(link=3).auto},
]


@st.composite
def methods(draw: st.DrawFn) -> co.Method:
    """Any recipe, with each drawn argument and field that it takes beside the earlier ones."""
    recipe = RECIPES[draw(st.sampled_from(list(RECIPES)))]
    parameters = inspect.signature(recipe).parameters
    needed = [k for k, p in parameters.items() if p.default is p.empty and k != "options"]
    arguments: dict[str, Any] = {key: "ring" if key == "topology" else 4 for key in needed}
    method = recipe(**arguments)
    for key in draw(st.lists(st.sampled_from(keys_of(recipe)), min_size=1, max_size=6)):
        annotation = str(parameters[key].annotation) if key in parameters else ""
        is_switch = "bool" in annotation or key == "overlap"
        usual = FRACTIONS if "float" in annotation else st.integers(0, 9)
        value = draw(ARGUMENTS.get(key, st.booleans() if is_switch else usual))
        with suppress(TypeError, ValueError):
            method = recipe(**arguments | {key: value})
            arguments[key] = value
    with suppress(ValueError):
        method = replace(method, **draw(st.just({}) | st.sampled_from(FIELDS)))
    return method


@examples(150)
@given(methods())
def test_whatever_is_printed_is_read_as_the_same_method(method: co.Method) -> None:
    assert are_same(rebuild(describe(method)), method)
    is_for_deepspeed = method.state in ("local", "average")
    for text in as_call(method), str(method), describe(method):
        assert "'" not in text
        for read in READERS if is_for_deepspeed else READERS[:3]:
            assert are_same(read(text), method), text


KEYS = sorted({key for each in RECIPES.values() for key in keys_of(each)} | {"replace", "type"})
NAMES = [*RECIPES, *COMPONENTS, "SGD", "Adam", "os:system", "torch:optim.SGD", "none", "ring"]
ODD = [
    "1/0",
    "1e999",
    "-0",
    "nan",
    "9" * 5000,
    "1.000",
    "10MB",
    "torus:0",
    "",
    "\\",
    "\0",
    "\ud800",
]
KEY = st.sampled_from([*KEYS, "method", "params", "object", "timing", "value", "rows", "weights"])
VALUES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.sampled_from(NAMES + ODD)),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(KEY, inner, max_size=3)
        | st.builds(
            lambda n, d: {"type": n, **d}, st.sampled_from(NAMES), st.dictionaries(KEY, inner)
        )
    ),
    max_leaves=6,
)
PIECES = st.lists(st.sampled_from([*NAMES, *KEYS, *ODD, *"()[]{},=:'\" 14" * 9]), max_size=14)


@st.composite
def texts(draw: st.DrawFn) -> str:
    """Mostly a recipe with its own keys and any values, because random characters get nowhere."""
    name = draw(st.sampled_from(list(RECIPES)))
    keys = st.sampled_from([*keys_of(RECIPES[name]), "replace", "telemetry", "total_steps"])
    whole = json.dumps({"method": name, **draw(st.dictionaries(keys, VALUES, max_size=3))})
    pieces = "".join(draw(PIECES))
    return draw(st.sampled_from([whole, whole, whole, f"{name}({pieces})", pieces]))


@examples(400)
@given(texts() | st.text())
def test_any_text_gives_a_method_or_a_short_value_error(text: str) -> None:
    for read in read_method, read_block:
        said = ""
        try:
            assert isinstance(read(text), co.Method)
        except ValueError as error:
            said = str(error)
        assert len(said) < 1000


@pytest.mark.parametrize("name", ["Adafactor", "Adagrad", "AdamW", "NAdam", "RMSprop", "Rprop"])
def test_an_outer_optimizer_takes_its_own_defaults_back(name: str) -> None:
    kind = getattr(torch.optim, name)
    _, *parameters = inspect.signature(kind).parameters.values()
    method = co.diloco(outer=partial(kind, **{each.name: each.default for each in parameters}))
    assert are_same(read_method(as_call(method)), method)


@pytest.mark.slow
def test_pydantic_is_imported_only_when_a_description_is_read() -> None:
    error = error_of(
        "import sys; sys.modules['pydantic'] = None\n"
        "import consensus_opt.prefix.options as options\n"
        "options.Options.parse('replica-size=auto')\n"
        "try: options.read_method('auto')\n"
        "except ImportError: raise ValueError('only now')"
    )
    assert error == "ValueError: only now"
