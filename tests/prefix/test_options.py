"""How ``--method`` is read, refused and passed on."""

import re
from pathlib import Path

import pytest

import consensus_opt as co
from consensus_opt.methods.schedules import Constant
from consensus_opt.prefix.options import Options, read_method
from tests.prefix.test_command import run


@pytest.mark.parametrize(
    ("text", "method"),
    [
        ("controlled_streaming", co.controlled_streaming()),
        ("Controlled-Streaming", co.controlled_streaming()),
        (" dppf( period = 8, ) ", co.dppf(period=8)),
        ("consensus_opt.dppf(8, lam=Constant(0.5))", co.dppf(8, lam=Constant(0.5))),
        ('consensus_control("ring")', co.consensus_control("ring")),
        ("consensus_control(ring, during=(0, 1))", co.consensus_control("ring", during=(0, 1))),
        ("gossip_sgd(Ring(), 2, overlap=true)", co.gossip_sgd("ring", 2, overlap=True)),
        ('{"method": "local_sgd", "period": 3}', co.local_sgd(3)),
    ],
)
def test_a_method_is_a_name_or_a_call(text: str, method: co.Method) -> None:
    assert read_method(text) == method


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("dpff", '"dpff": it has to name a method (did you mean "dppf"?); known are auto, contr'),
        ("dpff(4)", 'did you mean "dppf"'),
        ("", "known are"),
        ("dppf(period=0)", "--method has period=0"),
        ("dppf(period='x')", "write period=4"),
        ("dppf(peroid=4)", 'did you mean "period"'),
        ("consensus_control", 'write topology="ring"'),
        ("dppf(4, 5)", "has 5: dppf needs a name for that"),
        ("dppf(4, period=5)", "period is given twice"),
        ("dppf(**{})", "a call with plain values"),
        ("dppf(period=2+2)", 'period="2+2": Input should be a valid integer'),
        ("dppf(period=print(4))", "period=print(4): its type is not known"),
        ("print(4).dppf()", "plain values"),
        ("dppf(", "a value has to follow 'dppf('"),
    ],
)
def test_a_wrong_method_is_told_what_to_write_and_never_evaluated(
    text: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ValueError, match=re.escape(said)) as raised:
        read_method(text)
    assert "block" not in str(raised.value)
    assert capsys.readouterr().out == ""


def test_a_wrong_method_is_refused_before_the_command_starts() -> None:
    ended = run("--method", "dppf(period=0)", "echo", "started")
    assert (ended.returncode, ended.stdout, ended.stderr.count("\n")) == (2, "", 1)


def test_the_options_hold_no_character_that_a_launcher_interprets(tmp_path: Path) -> None:
    records = tmp_path / "é, 100%h + $HOME's.jsonl"
    flags = "--method", 'consensus_control("ring", 0.5)', "--total-steps=7", "--records", records
    text = run(*flags, "printenv", "PYTHON_CONSENSUS_OPT").stdout.strip()
    assert re.fullmatch(r"[a-z0-9=,-]+", text)
    options = Options.parse(text)
    assert options.method == co.consensus_control("ring", 0.5)
    assert (options.total_steps, options.records) == (7, str(records))
    assert Options.parse(text.replace(",", "+")) == options
