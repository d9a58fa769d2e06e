"""What errors recommend; tests/engines and tests/frameworks delete names from the libraries."""

from pathlib import Path
from typing import Any

import torch

from consensus_opt.patching import TESTED, origin_of


def test_errors_recommend_the_releases_that_are_pinned() -> None:
    pins = (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()
    assert {f"{library}=={version}" for library, version in TESTED.items()} <= set(pins)


def test_the_origin_of_an_argument_lies_past_decorators_and_subclasses() -> None:
    class Block:
        @torch.no_grad()
        def __init__(self, params: Any) -> None:
            self.origin = origin_of(params).f_code.co_name

    class Subclassed(Block):
        def __init__(self, **keywords: Any) -> None:
            super().__init__(**keywords)

    def export() -> list[Block]:
        return [Block([]), Subclassed(params=[])]

    assert [block.origin for block in export()] == ["export", "export"]
