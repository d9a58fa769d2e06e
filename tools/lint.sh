#!/usr/bin/env bash
# ruff on everything, the order of the layers, and mypy --strict on the package.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/env.sh

ruff check .
ruff format --check .
lint-imports --no-cache
mypy -p consensus_opt
