"""Values travel between ranks without a way to run code, and the package uses no other way."""

import ast
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

import consensus_opt
from consensus_opt.transports import plain_values

PACKAGE = Path(consensus_opt.__file__).parent
UNPICKLES = re.compile(
    r"(^|\.)(broadcast|all_?gather|gather|scatter|send|recv)_object(_list|_fn)?$"
    r"|pickle\.(loads?|Unpickler)$"
    r"|(?i:comm\w*)\.i?(bcast|(all)?gather|scatter|alltoall|(all)?reduce|(send)?recv|scan)$"
)
READ_CHECKPOINTS = {"saved_mean.py", "saves.py"}
"""These open DeepSpeed's files on the disk, which are pickles. One that another node has sent
is first read with the restrictions."""


class Point(NamedTuple):
    x: int
    y: str


class Touches:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return open, (str(self.path), "w")


def saved(value: Any) -> io.BytesIO:
    torch.save(value, file := io.BytesIO())
    return io.BytesIO(file.getvalue())


def gathered_with(other: Any, own: Any, *kinds: type) -> list[Any]:
    """All-gather as rank 1 of two."""
    sent = torch.tensor(list(saved(other).getvalue()), dtype=torch.uint8)

    def gather(vector: torch.Tensor) -> torch.Tensor:
        if vector.dtype != torch.uint8:
            return torch.stack([torch.tensor([len(sent)]), vector])
        return torch.stack([torch.nn.functional.pad(sent, (0, len(vector) - len(sent))), vector])

    return plain_values.all_gather(gather, own, *kinds)


def test_values_of_different_lengths_keep_their_types() -> None:
    long = {7: (torch.Size([2, 3]), torch.bfloat16, 2**64 - 1), Point(1, "é" * 999): [None, 0.5]}
    for values in [long, None], [None, long]:
        assert repr(gathered_with(*values, Point)) == repr(values)
    assert Point not in torch.serialization.get_safe_globals()


def test_an_object_of_another_rank_is_named_and_runs_no_code(tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"objects of .*open, .*add_safe_globals"):
        gathered_with(Touches(tmp_path / "touched"), None)
    assert not (tmp_path / "touched").exists()


def test_a_class_that_the_user_has_allowed_is_read_and_stays_allowed() -> None:
    with torch.serialization.safe_globals([Point]):
        for kinds in (Point,), ():
            assert plain_values.read(saved(Point(1, "a")), *kinds) == Point(1, "a")


def unpickling(source: str) -> Iterator[str]:
    """Yield each name in the code that unpickles without a restriction."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute | ast.Name) and UNPICKLES.search(ast.unparse(node)):
            yield ast.unparse(node)
        is_load = isinstance(node, ast.Call) and ast.unparse(node.func) == "torch.load"
        if is_load and "weights_only=True" not in map(ast.unparse, node.keywords):
            yield "torch.load"


@pytest.mark.parametrize(
    "call",
    [
        "dist.all_gather_object(rows, own)",
        "broadcast_object_list(rows)",
        "self._horovod.allgather_object(own)",
        "cloudpickle.loads(data)",
        "MPI.COMM_WORLD.bcast(own)",
        "self._comm.irecv()",
        "torch.load(file)",
    ],
)
def test_the_search_finds_each_way_to_unpickle(call: str) -> None:
    assert [*unpickling(call)] == [call.partition("(")[0]]


def test_the_package_unpickles_nothing_but_the_checkpoints_of_deepspeed() -> None:
    found = {
        (str(path.relative_to(PACKAGE)), name)
        for path in PACKAGE.rglob("*.py")
        for name in unpickling(path.read_text())
    }
    folder = "engines/deepspeed/checkpoints"
    assert found == {(f"{folder}/{file}", "torch.load") for file in READ_CHECKPOINTS}
