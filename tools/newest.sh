#!/usr/bin/env bash
# newest.sh pytest [ARGUMENT...]: the tests of engines and frameworks, in .venv-newest, which has the
# newest releases that pip installs. It is updated once a day, and when an installer has changed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export CONSENSUS_OPT_NEWEST=1
unset TORCH_EXTENSIONS_DIR # an op that was compiled for another torch does not load
source tools/lib.sh
source tools/env.sh

stamp=$VENV/stamps/newest
wanted=$(date +%F; cat pyproject.toml tools/{install.sh,engines.sh,lib.sh,cxx17} | cksum)
if ! [[ -e $stamp && $(<"$stamp") == "$wanted" ]]; then
    tools/install.sh test
    tools/engines.sh
    mkdir -p "${stamp%/*}" && echo "$wanted" >"$stamp"
fi

versions=$(pip list --format freeze | grep -E '^(torch|deepspeed|transformers|accelerate|lightning)==' | xargs)
trap 'say "with $versions"' EXIT
say "testing with $versions"
"$@" -o testpaths="tests/engines tests/frameworks"
