#!/usr/bin/env bash
# torchrun.sh SCRIPT [ARGUMENTS] starts SCRIPT with torchrun on this node.
# For several nodes, run it on each of them, and replace --standalone with
# --nnodes=2 --rdzv-backend=c10d --rdzv-endpoint=FIRST_HOST:29500 --rdzv-id=job1.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../../tools/env.sh"
export NCCL_LAUNCH_ORDER_IMPLICIT=1 # without it, NCCL can deadlock if a worker has several GPUs
exec torchrun --standalone --nproc-per-node="${WORKERS:-4}" "$@"
