#!/usr/bin/env bash
# newest.sh pytest [ARGUMENT...]: the tests of engines and frameworks, in .venv-newest, which has the
# newest releases that pip installs. It is updated once a day, and when an installer has changed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export CONSENSUS_OPT_NEWEST=1
unset CONSENSUS_OPT_OLDEST
unset TORCH_EXTENSIONS_DIR # an op that was compiled for another torch does not load
source tools/lib.sh
source tools/env.sh

install_for_tests "$(date +%F)"

releases=$(installed_releases)
summary="with $releases"
for release in $releases; do
    name=${release%==*} version=${release#*==}
    # Unlike pip install, pip index obeys no constraint.
    newest=$(pip index versions "$name" 2>/dev/null | sed -n '1s/.*(\(.*\))$/\1/p') || true
    if [[ -z $newest ]]; then
        summary+=$'\n'"  The package index did not say which release of $name is the newest."
    elif [[ ${version%+*} != "${newest%+*}" ]]; then
        summary+=$'\n'"  $name $version is NOT the newest release, which is $newest."
        summary+=" Unless it has only just appeared, a constraint has kept pip from it:"
        summary+=" look at 'pip config list' and PIP_CONSTRAINT, or at what the other packages require."
        rm -f "$STAMP" # the next run tries again
    fi
done
trap 'say "tested $summary"' EXIT
say "testing $summary"
"$@" -o testpaths="tests/engines tests/frameworks"
