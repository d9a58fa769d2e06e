"""The names of release 0.1.0 keep working."""

from __future__ import annotations

import pickle

import pytest

from consensus_opt import Method, dppf, sharpness


def test_a_moved_name_warns_at_the_line_that_uses_it() -> None:
    with pytest.warns(DeprecationWarning, match="write consensus_opt.sharpness.low_pass") as caught:
        from consensus_opt.optimizer.sharpness import low_pass
    assert low_pass is sharpness.low_pass
    assert caught[0].filename == __file__
    with pytest.raises(ImportError):
        from consensus_opt.optimizer.sharpness import high_pass  # noqa: F401


def test_pickles_find_moved_classes() -> None:
    assert pickle.loads(b"cconsensus_opt.methods.recipes\nMethod\n.") is Method
    with pytest.warns(DeprecationWarning, match="Sharpness"):
        found = pickle.loads(b"cconsensus_opt.optimizer.sharpness\nSharpness\n.")
    assert found is sharpness.Sharpness


def test_dppf_says_which_of_two_arguments_it_ignores() -> None:
    with pytest.warns(UserWarning, match="ignores pull=0.5 beside alpha=0.2"):
        assert dppf(pull=0.5, alpha=0.2) == dppf(alpha=0.2)
    with pytest.warns(UserWarning, match="ignores radius=99 beside lam=0.5"):
        assert dppf(radius=99, lam=0.5) == dppf(lam=0.5)
