#!/usr/bin/env bash
# kernels.sh: the CPU kernels, beside their source, where the editable installation finds them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/lib.sh

[[ -n ${CC:-} ]] || need gcc gcc libc6-dev || true
"$VENV/bin/python" setup.py -q build_ext --inplace --force
if ! "$VENV/bin/python" -c '
import pathlib, sys
from consensus_opt.compression.cpu import is_built
sys.exit(not all(map(is_built, pathlib.Path("consensus_opt").rglob("*.c"))))'; then
    say "the CPU kernels could not be built, so the codecs use plain operations, which take longer"
    exit 1
fi
