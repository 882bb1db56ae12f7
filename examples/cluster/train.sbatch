#!/bin/bash
# sbatch examples/cluster/train.sbatch examples/train_lm.py --steps 100000 --checkpoint-every 500
#
# Four replicas of two nodes each, and one spare. Submit it from a folder that all nodes share. Two minutes
# before its time limit the job saves its state and ends; submit it again to continue. If the launcher's
# host is lost, --no-kill keeps the allocation although nobody trains: run scontrol requeue JOBID.
#SBATCH --job-name=fthsdp
#SBATCH --nodes=9
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --time=24:00:00
#SBATCH --signal=B:TERM@120
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu

FTHSDP_TOKEN=$(python -c 'import secrets; print(secrets.token_hex(16))')
export FTHSDP_TOKEN FTHSDP_NOTICE_SECONDS=100

# eth0: the interface at which the other nodes reach this one. Its name would not do, since that may be 127.0.1.1 here.
head=$(python -c 'from ftruntime.wire import local_address; print(local_address("eth0"))')

# The step must outlive the loss of a node. RDMA needs locked memory, so the login node's limits stay behind.
srun --propagate=NONE --no-kill --kill-on-bad-exit=0 --wait=0 fthsdp node "$head:29650" -- "$@" &

# With exec, the launcher gets Slurm's signal.
exec fthsdp launch --replicas=4 --ranks=16 --ranks-per-node=8 --interface=eth0 --folder=run
