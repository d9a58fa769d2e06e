#!/usr/bin/env bash
# mpirun.sh SCRIPT [ARGUMENTS] starts SCRIPT as an MPI job on this node.
# For several nodes under Open MPI, add -x NCCL_LAUNCH_ORDER_IMPLICIT and --hostfile FILE, where FILE
# has a line "HOST slots=N" for each node. MPICH and Intel MPI take -f FILE, with lines "HOST:N".
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../../tools/env.sh"
export NCCL_LAUNCH_ORDER_IMPLICIT=1 # without it, NCCL can deadlock if a worker has several GPUs
exec mpirun -n "${WORKERS:-4}" python "$@"
