"""What ``consensus-opt doctor`` says of the engines that are installed here."""

from importlib.metadata import version
from importlib.util import find_spec

import pytest

from consensus_opt.cli.doctor import BACKENDS, examine


def test_doctor_reports_what_is_installed_also_to_a_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    # As in a job of a cluster, where an engine could take the process that imports it for a rank.
    for name in ("RANK", "WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "HOROVOD_RANK"):
        monkeypatch.setenv(name, "1")
    engines = {each.package: each for each in examine(timeout=120.0)}
    assert "gloo" in engines["torch"].details
    for package in BACKENDS:
        found = engines[package]
        if find_spec(package) is None:
            assert found.state == "optional"
            assert "pip install" in found.details
        else:
            assert found.state == "works", found.details
            assert version(package) in found.details
