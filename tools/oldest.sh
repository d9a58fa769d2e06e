#!/usr/bin/env bash
# oldest.sh pytest [ARGUMENT...]: the tests of engines and frameworks, in .venv-oldest, which has the
# lowest releases of torch and DeepSpeed that pyproject.toml accepts.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export CONSENSUS_OPT_OLDEST=1
unset CONSENSUS_OPT_NEWEST
unset TORCH_EXTENSIONS_DIR # an op that was compiled for another torch does not load
source tools/lib.sh
source tools/env.sh

# All other packages keep their tested releases, except those whose release torch chooses.
mkdir -p "$VENV"
grep -vE '^(torch|deepspeed|sympy|triton|nvidia-.*|cuda-.*)==' constraints.txt >"$CONSTRAINTS"
sed -nE 's/.*"(torch|deepspeed)>=([0-9.]+)".*/\1==\2/p' pyproject.toml >>"$CONSTRAINTS"
install_for_tests "$(cksum <"$CONSTRAINTS")"

releases=$(installed_releases)
trap 'say "tested with $releases"' EXIT
say "testing with $releases"
"$@" -o testpaths="tests/engines tests/frameworks"
