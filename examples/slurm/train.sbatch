#!/bin/bash
# A job that is requeued until it is done.
#
#   sbatch examples/slurm/train.sbatch rl_ft.toml --job.dump_folder /shared/run-1 [--section.key ...]
#
# Before the time limit, and on preemption (docs/schedulers.md), Slurm signals this shell, which
# forwards the signal. The job saves at the next step boundary and exits with 75. Only that code is
# requeued; an invalid configuration (2) or a stop on NaN (3) is not.
#SBATCH --job-name=torchtitan-rl-ft
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --requeue
#SBATCH --signal=B:TERM@120
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log

set -u
if [ $# -lt 1 ]; then
    echo "usage: sbatch train.sbatch FILE [--section.key VALUE ...]" >&2
    exit 2
fi

# Other jobs get the node next, so leave no engines running (rollout.retain_ttl).
torchtitan run "$@" \
    --recovery.exit_signal_handler --recovery.auto_continue_train --rollout.retain_ttl 0 &
job=$!
trap 'kill -TERM "$job" 2>/dev/null' TERM

# A signal interrupts `wait`; keep waiting until the job has saved and exited.
while wait "$job"; code=$?; kill -0 "$job" 2>/dev/null; do :; done

if [ "$code" -eq 75 ]; then
    scontrol requeue "$SLURM_JOB_ID"  # the next start resumes from the same run folder
fi
exit "$code"
