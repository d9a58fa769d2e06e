#!/usr/bin/env bash
# install.sh EXTRA[,EXTRA...]: a virtual environment with torch, this package (editable) and its extras.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/lib.sh

python=${PYTHON:-python3}

usable() {
    "$python" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null
}

if ! [[ -x $VENV/bin/pip ]]; then
    if ! usable; then
        say "$python is not Python 3.15 or newer with the venv module; install one, or set PYTHON=..."
        exit 1
    fi
    say "creating $VENV"
    "$python" -m venv "$VENV"
fi

say "installing the package with its extras: $1"
# pip would compile all bytecode on one core. While it installs the rest, a second core compiles
# what every training imports, which is enough for the demo.
pip_install --no-compile "$(release torch)" numpy setuptools wheel
"$VENV/bin/python" -c 'import torch._dynamo' &>/dev/null &
pip_install --no-compile --no-build-isolation -e ".[$1]"
wait
if [[ $1 != demo ]]; then
    "$VENV/bin/python" -W ignore -m compileall -qq -j 0 "$VENV/lib" || true
fi
if [[ ,$1, == *,test,* && ! $OLDEST && ! -e $VENV/torchvision ]]; then
    # For one example, and apart: transformers would import it in every job of the tests.
    pip_install --no-deps --target "$VENV/torchvision" "$(release torchvision)"
fi
if [[ ,$1, == *,test,* && ! -e $VENV/torchft ]]; then
    # A rival in the benchmarks, which use only its Python files. Its last wheel is for Python 3.13.
    pip_install --no-deps --target "$VENV/torchft" --python-version 3.13 --only-binary :all: torchft==0.2.0
fi
