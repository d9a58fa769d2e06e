#!/usr/bin/env bash
# [RELEASE=0.4.0] previous.sh pytest [ARGUMENT...]: a release's own tests, examples and benchmarks,
# with today's package in place of its own. Without RELEASE, it takes the last one.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/lib.sh
source tools/env.sh

releases=$(basename -s .txt tools/previous/*.txt | sort -V | xargs)
release=${RELEASE:-${releases##* }}
known=tools/previous/$release.txt
if ! [[ -e $known ]]; then
    say "RELEASE is '$release', and has to be one of: $releases; write RELEASE=${releases##* }"
    exit 2
fi
commit=$(sed -n 's/^# commit //p' "$known")
if ! git cat-file -e "$commit" 2>/dev/null; then
    say "this clone lacks the commit $commit of release $release; run 'git fetch --unshallow'"
    exit 2
fi

tree=$PWD/.cache/previous/$release
rm -rf "$tree"
mkdir -p "$tree"
git archive "$commit" | tar -x -C "$tree"
rm -r "$tree/consensus_opt"
find "$tree" -name '*.py' -exec sed -i -E -f tools/previous/renamed.sed {} +
cp -a consensus_opt consensus_opt_command.py setup.py tools/previous/known_failures.py "$tree"
if [[ -e tools/previous/$release.sed ]]; then
    find "$tree" -name '*.py' -exec sed -i -E -f "tools/previous/$release.sed" {} +
fi
cp "$known" "$tree/known_failures.txt"
ln -s "$VENV" "$tree/.venv"

cd "$tree"
if ! PYTHONPATH=$tree "$@" -p known_failures --continue-on-collection-errors; then
    say "a test of $release that fails has found a break, which has to be undone. If it reads a private" \
        "name or a message's text, or meets a correction that the changelog names, add it to $known"
    exit 1
fi
