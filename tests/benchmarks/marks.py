"""Each benchmark runs once in every test run; its other jobs need CONSENSUS_OPT_LONG=1."""

import pytest

from tests.support.thoroughness import LONG

long = pytest.mark.skipif(not LONG, reason="a long job of a benchmark; set CONSENSUS_OPT_LONG=1")
