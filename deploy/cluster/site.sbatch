#!/bin/bash
# Run the site client on the first node and a cluster agent on every other node until the job is cancelled:
#   sbatch --export=ALL,SITE_HOME=/shared/foedus/st-anna deploy/cluster/site.sbatch
# Slurm starts all nodes or none. Priority and preemption are configured on your partition (PreemptMode=REQUEUE).
# Its GraceTime must exceed cluster.grace_seconds in site.toml.
#SBATCH --job-name=foedus-site
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-gpu=8
#SBATCH --exclusive
#SBATCH --time=24:00:00
# Keep training on the remaining nodes if one fails.
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
# Checkpoint and requeue two minutes before the time limit.
#SBATCH --signal=B:USR1@120

set -euo pipefail
: "${SITE_HOME:?give the site home, on a file system that all nodes share}"
export SITE_HOME

srun --kill-on-bad-exit=0 --no-kill bash -c '
    if [ "$SLURM_NODEID" = 0 ]; then
        exec foedus site up --home "$SITE_HOME"
    else
        exec foedus site cluster-agent --home "$SITE_HOME"
    fi' &
step=$!
again=
# srun forwards the signal, and the client and agents checkpoint and exit.
trap 'kill -TERM "$step"' TERM
trap 'again=yes; kill -TERM "$step"' USR1

status=0
wait "$step" || status=$?
if kill -0 "$step" 2>/dev/null; then # a signal interrupted the first wait
    status=0
    wait "$step" || status=$?
fi
if [ -n "$again" ]; then
    scontrol requeue "$SLURM_JOB_ID"
    exit 0
fi
exit "$status"
