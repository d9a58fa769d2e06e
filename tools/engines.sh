#!/usr/bin/env bash
# engines.sh [mpi] [horovod] [deepspeed]: the launchers beside torchrun, all of them by default.
# Installs what it can, names what it cannot, and fails if anything is left out.
# Horovod is built with NCCL where there is a CUDA toolkit, unless CONSENSUS_OPT_NCCL is 0.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tools/lib.sh
source tools/env.sh

CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/consensus-opt

compiler() { need c++ g++ && need make make && python_headers; }

python_headers() {
    python - <<'END' || debian_install python3-dev
import sys, sysconfig
from pathlib import Path
sys.exit(not Path(sysconfig.get_path("include"), "Python.h").exists())
END
}

# Debian's openmpi-bin brings mpicxx without the headers.
mpi_headers() {
    mpicxx -E -x c++ - <<<'#include <mpi.h>' >/dev/null 2>&1 || debian_install libopenmpi-dev
}

install_mpi() {
    need mpirun openmpi-bin libopenmpi-dev && pip_install mpi4py &&
        python -c 'from mpi4py import MPI'
}

install_horovod() {
    command -v mpirun >/dev/null || { say "Horovod is built on MPI, which is missing"; return 1; }
    local wheels cuda
    cuda=$(cuda_toolkit)
    [[ $cuda || ! -e /dev/nvidiactl ]] ||
        say "note: Horovod is built without NCCL; docs/guides/horovod.md says what that build needs"
    wheels=$(horovod_wheels "$cuda") || return 1
    compgen -G "$wheels/*.whl" >/dev/null || build_horovod "$wheels" "$cuda" || return 1
    pip_install cffi cloudpickle packaging psutil pyyaml &&
        pip_install --no-deps --force-reinstall "$wheels"/*.whl || return 1
    if ! python -c "import horovod.torch as hvd; assert hvd.mpi_built() and hvd.gloo_built()${cuda:+ and hvd.nccl_built()}"; then
        say "Horovod does not load; remove $wheels to build it anew"
        return 1
    fi
}

# The CUDA toolkit with which to build for NCCL; nothing if there is none of torch's major version.
cuda_toolkit() {
    [[ -z $ONLY_FOR_TESTS && ${CONSENSUS_OPT_NCCL:-1} != 0 ]] || return 0
    local wanted nvcc home=${HOROVOD_CUDA_HOME:-${CUDA_HOME:-}}
    wanted=$(python -c 'import torch; print((torch.version.cuda or "none").split(".")[0])')
    for nvcc in ${home:+"$home/bin/nvcc"} nvcc /usr/local/cuda/bin/nvcc; do
        [[ $("$nvcc" --version 2>/dev/null) == *"release $wanted."* ]] || continue
        # It may be a wrapper, so ask it where its own file lies.
        "$nvcc" --dryrun -E -x cu /dev/null 2>&1 | sed -n 's|^#\$ _HERE_=\(.*\)/bin$|\1|p'
        return
    done
}

# nccl_variables TOOLKIT FOLDER: export what builds Horovod with the NCCL that torch loads.
# torch's wheel lacks the name libnccl.so, which CMake looks for, so the folder gets such a link.
nccl_variables() {
    export PATH=$1/bin:$PATH HOROVOD_CUDA_HOME=$1 HOROVOD_GPU_OPERATIONS=NCCL HOROVOD_NCCL_LINK=SHARED
    local nccl
    [[ -z ${HOROVOD_NCCL_HOME:-} ]] || return 0
    nccl=$(python -c 'import nvidia.nccl; print(*nvidia.nccl.__path__)' 2>/dev/null) || return 0
    mkdir -p "$2" && ln -sf "$nccl/lib/libnccl.so.2" "$2/libnccl.so" &&
        export HOROVOD_NCCL_INCLUDE=$nccl/include HOROVOD_NCCL_LIB=$2
}

# One folder for each combination that has to agree: Horovod, torch, Python, machine, MPI and NCCL.
horovod_wheels() {
    local mpi
    mpi=$(mpirun --version | head -n1 | tr -cd '[:alnum:].') &&
        python - "$CACHE/$(pin horovod)${ONLY_FOR_TESTS:+-for-tests}${1:+-nccl}" "${mpi#mpirun}" <<'END'
import platform, sys, torch
print(sys.argv[1], f"torch-{torch.__version__}", sys.implementation.cache_tag, platform.machine(), sys.argv[2], sep="-")
END
}

# What pip builds. Without a toolkit, that is the source without its CUDA part: beside a CUDA build
# of torch, Horovod would need a whole toolkit as soon as it finds nvcc.
horovod_source() {
    if [[ $2 ]]; then pin horovod; return; fi
    pip download -qq --no-build-isolation --no-deps -d "$1" "$(pin horovod)" >&2 &&
        tar -xf "$1"/*.tar.gz -C "$1" &&
        sed -i 's/torch.version.cuda is not None/False/' "$1"/*/cmake/Modules/FindPytorch.cmake &&
        echo "$1"/*/
}

# Without pip's own cache, which does not know for which torch a wheel was built.
build_horovod() {
    compiler && need mpicxx libopenmpi-dev && mpi_headers &&
        pip_install setuptools wheel packaging psutil pyyaml cloudpickle cffi "cmake<4" || return 1
    say "building Horovod${2:+ with NCCL and the CUDA toolkit in $2} (some minutes)"
    local built log source
    mkdir -p "$CACHE" && built=$(mktemp -d "$CACHE/build.XXXXXX") && log=$CACHE/horovod-build.log || return 1
    source=$(horovod_source "$built/source" "$2") || { rm -rf "$built"; return 1; }
    if ! (
        [[ -z $2 ]] || nccl_variables "$2" "$built/source/nccl" || exit
        CXX=$PWD/tools/cxx20 MAKEFLAGS=-j$(nproc) \
            HOROVOD_WITH_PYTORCH=1 HOROVOD_WITHOUT_TENSORFLOW=1 HOROVOD_WITHOUT_MXNET=1 \
            HOROVOD_WITH_GLOO=1 HOROVOD_WITH_MPI=1 \
            pip wheel -v --no-cache-dir --no-build-isolation --no-deps -w "$built" "$source"
    ) >"$log" 2>&1; then
        tail -n 40 "$log" >&2
        say "Horovod did not build; the whole log is $log${2:+ (CONSENSUS_OPT_NCCL=0 builds it without NCCL)}"
        rm -rf "$built"
        return 1
    fi
    rm -rf "$1" "$built/source" && mv "$built" "$1"
}

install_deepspeed() {
    compiler && DS_BUILD_OPS=0 pip_install --no-build-isolation "$(release deepspeed)" ninja &&
        build_deepspeed_op && check_shared_memory
}

# A rank that gets none dies of a signal, without a word.
check_shared_memory() {
    local free
    free=$(df -Pm /dev/shm | awk 'NR == 2 { print $4 }')
    ((free >= 512)) || say "note: DeepSpeed takes 66 MB of /dev/shm a rank, and $free MB are free" \
        "(for a container: --shm-size=1g)"
}

# DeepSpeed would compile this op when the first job starts, which may then run out of time.
build_deepspeed_op() {
    say "building DeepSpeed's shared-memory op (about a minute, once)"
    DS_ACCELERATOR=cpu python - >/dev/null <<'END'
from deepspeed.accelerator import get_accelerator
get_accelerator().create_op_builder("ShareMemCommBuilder").load()
END
}

(($#)) || set -- mpi horovod deepspeed
missing=()
for engine in "$@"; do
    say "installing $engine"
    "install_$engine" || missing+=("$engine")
done
if ((${#missing[@]})); then
    say "left out: ${missing[*]} (the lines above say why)"
    exit 1
fi
