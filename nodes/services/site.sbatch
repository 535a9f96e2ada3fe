#!/bin/bash
# A site as a Slurm job that is requeued when its time is up, or after a crash:
#
#   sbatch nodes/services/site.sbatch berlin.toml
#
# If peers cannot connect to the compute nodes, or if the nodes' names change from job to job, leave out this site's
# `address` at its peers: it dials them.
#
# After preemption or `scancel`, the workers have the cluster's KillWait (30 s by default) for a checkpoint. To give them
# longer, use  scancel --batch --signal=TERM JOB.
#SBATCH --job-name=p2pcodistill
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=32
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

stop() {
    [[ ${is_stopping:-} ]] || kill -TERM "$node" # a second one would stop the node at once, without a checkpoint
    is_stopping=yes
    is_interrupted=yes
}
# Slurm sends SIGUSR1 five minutes before the time is up: the workers write a checkpoint, and the job is requeued.
trap 'is_over=yes; stop' USR1
trap stop TERM

p2pcodistill node "$@" &
node=$!
is_interrupted=yes
while [[ $is_interrupted ]]; do # a signal interrupts `wait`, but the node is still running
    is_interrupted=
    wait "$node"
    status=$?
done

case $status in
    0 | 2) ;;                                      # it has finished, or something needs correcting
    143) requeue=${is_over:-} ;;                   # it was stopped
    3) ((SECONDS < 600)) || requeue=yes ;;         # workers that crash right after starting would do so forever
    *) requeue=yes ;;                              # it crashed, or the machine failed
esac
if [[ ${requeue:-} ]]; then
    trap - TERM USR1
    for _ in {1..30}; do # the controller may be restarting
        scontrol requeue "$SLURM_JOB_ID" && exit
        sleep 10
    done
fi
exit "$status"
