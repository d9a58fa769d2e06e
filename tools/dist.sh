#!/usr/bin/env bash
# dist.sh: sdist and wheel in dist/, and a trial of the wheel in a new environment, away from this folder.
# TAG=v1.2.0 makes sure that they are of that version. REPOSITORY=https://... is where the README's links lead.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/lib.sh

# An index has no files beside the README: links lead to the repository, or become text without one.
for_an_index() {
    local relative='\(([^):]+)\)' ref=${TAG:-main}
    if [[ -n ${REPOSITORY:-} ]]; then
        sed -E "s|(!\[[^]]*\])$relative|\1($REPOSITORY/raw/$ref/\2)|g; s|\]$relative|]($REPOSITORY/blob/$ref/\1)|g"
    else
        sed -E "s|!\[([^]]*)\]$relative|(\2: \1.)|g; s|\[([^]]*)\]$relative|\1|g"
    fi
}

tree=$(mktemp -d)
fresh=$(mktemp -d)
trap 'rm -rf "$tree" "$fresh"' EXIT
rm -rf dist
need gcc gcc libc6-dev
say "building dist/"
cp -r consensus_opt consensus_opt_command.py pyproject.toml setup.py LICENSE "$tree"
for_an_index <README.md >"$tree/README.md"
"$VENV/bin/python" -m build --no-isolation --outdir dist "$tree" >/dev/null
if [[ -n ${TAG:-} && ! -e dist/consensus_opt-${TAG#v}.tar.gz ]]; then
    say "the tag is $TAG, and the version in consensus_opt/__init__.py is another one"
    exit 1
fi

say "installing the wheel into a new environment"
"$VENV/bin/python" -m venv "$fresh"
VENV=$fresh pip_install "$(pin torch)" twine 'readme_renderer[md]' auditwheel patchelf
# An index takes no wheel for plain "linux". Wherever this one does not fit, pip builds the sdist.
for wheel in dist/*-linux_*.whl; do
    if [[ -e $wheel ]]; then PATH=$fresh/bin:$PATH auditwheel repair -w dist "$wheel" && rm "$wheel"; fi
done
VENV=$fresh pip_install dist/*.whl
"$fresh/bin/twine" check --strict dist/*
sed -n '/^```python/,/^```$/{//!p}' README.md >"$fresh/train.py"
cd "$fresh"
unset PYTHONPATH
PATH=$fresh/bin:/usr/bin:/bin
consensus-opt doctor | tee doctor.txt
grep -q '^cpu-kernels works' doctor.txt || { say "the wheel has no CPU kernels that work" && exit 1; }
say "running the README's script"
torchrun --standalone --nproc-per-node 2 train.py
