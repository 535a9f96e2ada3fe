#!/bin/bash
# A site of several machines as one Slurm job: its node runs on the first, and torchrun on each. Submit it in a folder that all
# machines share:
#
#   sbatch nodes/services/job.sbatch berlin.toml train.py [ARGUMENTS]
#
# berlin.toml needs  [job] listen = "tcp://0.0.0.0:5610".  The script has to resume from its last checkpoint by itself, write
# one when `codistiller.stop_requested`, and end with `codistiller.close()`. It finds a folder in P2PCODISTILL_RUN_FOLDER.
# After training, the job keeps its machines while students need the last checkpoint: lower `linger_s` if that costs too much.
#
# The job is requeued when its time is up, even if its checkpoint takes too long. After preemption or `scancel`, the ranks have
# the cluster's KillWait (30 s by default) for a checkpoint. To give them longer, use  scancel --batch --signal=TERM JOB.
# Leave out this site's `address` at its peers, as its machine changes from job to job: it dials them.
#SBATCH --job-name=p2pcodistill
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=32
# All memory of the machines: the ranks need more for their exchanges than most clusters grant by default.
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

site=$1
shift
export P2PCODISTILL_NODE=tcp://$SLURMD_NODENAME:5610
export P2PCODISTILL_JOB_KEY=${site%.toml}.job
export P2PCODISTILL_RUN_FOLDER=${P2PCODISTILL_RUN_FOLDER:-${site%.toml}-training} # use another one for each run
p2pcodistill node "$site" --job-key "$P2PCODISTILL_JOB_KEY" && mkdir -p -m 700 "$P2PCODISTILL_RUN_FOLDER" || exit

# torchrun reads its options from these. Without GPUs, export PET_NPROC_PER_NODE as the number of ranks on each machine.
export PET_NNODES=$SLURM_JOB_NUM_NODES PET_NPROC_PER_NODE=${PET_NPROC_PER_NODE:-gpu}
PET_MASTER_ADDR=$(scontrol show hostnames | head -n 1)
export PET_MASTER_ADDR PET_MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}

is_alive() { kill -0 "$1" 2> /dev/null; }
start_node() {
    p2pcodistill node "$site" &
    node=$!
}
stop() {
    [[ ${is_stopping:-} ]] || kill -TERM "$node" # it asks the ranks for a checkpoint; a second signal would not wait for that
    is_stopping=yes
}
requeue() {
    trap '' TERM USR1
    for _ in {1..30}; do # the controller may be restarting
        scontrol requeue "$SLURM_JOB_ID" && exit
        sleep 2
    done
    exit 1
}
pause() { # also when a signal cuts it short
    sleep "$1"
    [[ ! ${requeue_at_s:-} ]] || ((SECONDS < requeue_at_s)) || requeue
}
train() {
    # SIGTERM is left to the ranks. torchrun would end at once on the first machine that is done, and srun then kill rank 0
    # while that still saves.
    srun --kill-on-bad-exit bash -c 'trap "exit 143" TERM
        (trap "" TERM && exec torchrun --signals-to-handle SIGINT --node-rank "$SLURM_NODEID" "$@")' bash "$@" &
    ranks=$!
    while pause 2 && is_alive "$ranks"; do # the ranks go on while a node that has crashed starts again
        is_alive "$node" || wait "$node" || [[ $? == 2 || ${is_stopping:-} ]] || start_node
    done
    wait "$ranks"
}

start_node
trap 'requeue_at_s=$((SECONDS + ${P2PCODISTILL_STOP_S:-280})); stop' USR1 # five minutes before the time is up
trap stop TERM

num_crashes=0
until train "$@" || [[ ${is_stopping:-} ]] || ! is_alive "$node"; do # the node stays while ranks are launched again
    if ((++num_crashes > 3)); then
        stop
        break
    fi
done

while is_alive "$node"; do pause 1; done
wait "$node"
status=$?
((num_crashes <= 3)) || exit 3
[[ ! ${requeue_at_s:-} || $status == [02] ]] || requeue # unless it has finished, or something needs correcting
exit "$status"
