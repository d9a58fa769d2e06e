#!/usr/bin/env bash
# deepspeed.sh SCRIPT [ARGUMENTS] starts SCRIPT with DeepSpeed's launcher on this node.
# For several nodes, replace --num_accelerators with --hostfile FILE, where FILE has a line
# "HOST slots=N" for each node.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../../tools/env.sh"
export NCCL_LAUNCH_ORDER_IMPLICIT=1 # without it, NCCL can deadlock if a worker has several GPUs
exec deepspeed --num_accelerators "${WORKERS:-4}" --no_local_rank --master_port "${PORT:-29500}" "$@"
