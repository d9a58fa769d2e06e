"""The command ``consensus-opt``; no training run imports it."""

from consensus_opt.cli.main import main as main
