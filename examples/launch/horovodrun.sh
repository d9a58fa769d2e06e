#!/usr/bin/env bash
# horovodrun.sh SCRIPT [ARGUMENTS] starts SCRIPT as a Horovod job. Horovod uses gloo, unless you set
# CONTROLLER=--mpi. For several nodes, set HOSTFILE to a file with a line "HOST slots=N" for each.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
source "$here/../../tools/env.sh"
export NCCL_LAUNCH_ORDER_IMPLICIT=1 # without it, NCCL can deadlock if a worker has several GPUs
exec horovodrun "${CONTROLLER:---gloo}" -np "${WORKERS:-4}" -hostfile "${HOSTFILE:-$here/hostfile}" \
    python "$@"
