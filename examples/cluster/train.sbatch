#!/bin/bash
# sbatch examples/cluster/train.sbatch examples/train_lm.py --steps 100000 --checkpoint-every 500
#
# Four replicas of two nodes each, and one spare. Submit it from a folder that all nodes share. Three minutes
# before its time limit the job saves its state and requeues itself, unless it has ended or failed. It also
# requeues itself if the launcher's host is lost. The script needs Slurm 22.05 or later.
#SBATCH --job-name=fthsdp
#SBATCH --nodes=9
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@180
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu

# With pyxis, only steps run in the container. So every command of fthsdp is a step, and gets these options. A host
# keeps a named container and then ignores the image, so the name changes with the image's file.
# container=(--container-image="$PWD/image.sqsh" --container-name="fthsdp-$(stat -Lc %Y image.sqsh)" --container-mounts="$PWD:$PWD" --container-workdir="$PWD")
container=()

# RDMA needs locked memory, so the login node's limits stay behind.
step=(srun --propagate=NONE --no-kill "${container[@]}")
# Some sites send SIGTERM to srun too, which then kills its tasks before they have saved. Slurm 26.05 can prevent that.
[[ $(srun --help) != *--ignore-signals* ]] || step+=(--ignore-signals=TERM)
here=("${step[@]}" --overlap --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME")

FTHSDP_TOKEN=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
export FTHSDP_TOKEN FTHSDP_NOTICE_SECONDS=100

# eth0: the interface at which the other nodes reach this one. Its name would not do, since that may be 127.0.1.1 here.
head=$("${here[@]}" python -c 'from ftruntime.wire import local_address; print(local_address("eth0"))')

# The step must outlive the loss of a node.
"${step[@]}" --kill-on-bad-exit=0 --wait=0 fthsdp node "$head:29650" -- "$@" &

# With --no-kill, Slurm only drops a lost host from the job, even this one, without which nobody trains. So a second
# step requeues the job once it runs without its batch host. The nodes take turns, so that Slurm is asked every 10 s.
watch() {
    trap 'exit 0' TERM
    sleep $((10 * SLURM_PROCID))
    while sleep $((10 * SLURM_NTASKS)); do
        read -r batch nodes < <(squeue -h -j "$SLURM_JOB_ID" -t running -o '%B %N') &&
            hosts=$(scontrol show hostnames "$nodes") && ! grep -qxF "$batch" <<<"$hosts" &&
            scontrol requeue "$SLURM_JOB_ID"
    done
}
# Slurm cancels this step at the end of every job, which should not look like an error.
srun --overlap --no-kill --kill-on-bad-exit=0 --wait=0 --quiet --error=/dev/null bash -c "$(declare -f watch); watch" &

"${here[@]}" fthsdp launch --replicas=4 --ranks=16 --ranks-per-node=8 --interface=eth0 --folder=run &
launcher=$!

# srun passes SIGUSR1 on, but answers SIGTERM by killing the launcher. The launcher exits with 0 if the job has
# ended, and with 1 both if it has stopped and if it has failed. The status tells these two apart.
stop() { kill -USR1 "$launcher" && wait "$launcher"; }
trap 'stop || { "${here[@]}" fthsdp status run && scontrol requeue "$SLURM_JOB_ID"; }; exit' USR1
trap 'stop; exit' TERM
wait "$launcher"
