"""What an upgrade makes of saved values; ``tests/released`` resumes whole states."""

import json

import pytest

from consensus_opt.migrations.state_dicts import upgrade


@pytest.mark.parametrize(
    ("level", "allocation", "upgraded"),
    [
        (0.5, [[], [], 1.0], {"level": 0.5, "bits": 1}),
        (3.5, [[3], [], 3], {"level": 3.5, "bits": 3}),
        (2.0, [[1, 0], [7, 9], 0.5], {"level": 1.5, "bits": 1}),
        (10.0, [[4, 1], [7, 9], 2.5], {"level": 3.5, "bits": 2}),
    ],
)
def test_the_bits_of_each_part_become_one_number(
    level: float, allocation: list, upgraded: dict
) -> None:
    progress = {
        "memory": {"level": level, "allocation": json.dumps(allocation), "is damped": False}
    }
    found = upgrade({"version": 13, **progress, "travelling": progress})
    assert found["memory"] == found["travelling"]["memory"] == upgraded
