#!/usr/bin/env bash
#SBATCH --job-name=consensus
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=01:00:00
# sbatch examples/launch/slurm_mpi.sbatch SCRIPT [ARGUMENTS], from the repository's root.
# srun starts the ranks of MPI, and of a Horovod built with MPI, where Slurm and MPI share PMIx.
# Otherwise write mpirun in place of srun --mpi=pmix.
set -euo pipefail
source tools/env.sh
srun --mpi=pmix --kill-on-bad-exit=1 consensus-opt run --method auto -- python "$@"
