#!/usr/bin/env bash
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=4
#SBATCH --time=08:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
# sbatch slurm.sbatch SCRIPT [ARGUMENTS], with your environment active.

MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n1)
export MASTER_ADDR MASTER_PORT=29500

srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=1 \
    consensus-opt run --method auto -- python "$@" && exit
((${SLURM_RESTART_COUNT:-0} < ${RESTARTS:-3})) && scontrol requeue "$SLURM_JOB_ID"
