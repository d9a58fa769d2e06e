#!/usr/bin/env bash
# dist.sh: sdist and wheel in dist/, and trials of the wheel and of a git URL in a new environment.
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

# try_installed STATUS: train outside of the clone, with no compiler on the path.
# STATUS is what `doctor` has to say of the CPU kernels.
try_installed() (
    cd "$fresh"
    local as_user=(env -u PYTHONPATH "PATH=$fresh/bin") job=(torchrun --standalone --nproc-per-node 2)
    "${as_user[@]}" consensus-opt doctor | tee doctor.txt
    grep -q "^cpu-kernels $1" doctor.txt || { say "doctor should have said: cpu-kernels $1" && exit 1; }
    say "running the README's script"
    "${as_user[@]}" "${job[@]}" train.py
    say "running an unedited script under consensus-opt run"
    "${as_user[@]}" consensus-opt run -- "${job[@]}" unedited.py 2>&1 | tee run.txt
    grep -q 'Training starts on 2 workers' run.txt || { say "the prefix had no effect" && exit 1; }
)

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
cat >"$fresh/unedited.py" <<'PYTHON'
import torch

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for x in torch.randn(100, 32, 64):
    optimizer.zero_grad()
    (loss := (model(x) - x).square().mean()).backward()
    optimizer.step()
assert loss < 0.1
torch.distributed.destroy_process_group()
PYTHON
try_installed works

if [[ -e .git ]]; then
    say "installing the last commit from its git URL, with a compiler"
    VENV=$fresh pip_install --force-reinstall --no-deps "git+file://$PWD"
    try_installed works
    say "installing it again, without a compiler"
    CC=no-compiler VENV=$fresh pip_install --force-reinstall --no-deps "git+file://$PWD"
    try_installed missing
else
    say "this folder is no git clone, so the installation from a git URL was not tried"
fi
