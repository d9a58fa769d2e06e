#!/usr/bin/env bash
#SBATCH --job-name=consensus
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=32
#SBATCH --time=01:00:00
# sbatch examples/launch/slurm_torchrun.sbatch SCRIPT [ARGUMENTS], from the repository's root.
# It starts one torchrun on each node, with one rank for each GPU. DeepSpeed scripts can use it too.
set -euo pipefail
source tools/env.sh
first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n1)
srun consensus-opt run --method auto -- \
    torchrun --nnodes="$SLURM_NNODES" --nproc-per-node="${SLURM_GPUS_ON_NODE:-4}" \
    --rdzv-id="$SLURM_JOB_ID" --rdzv-backend=c10d --rdzv-endpoint="$first:29500" "$@"
