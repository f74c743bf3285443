#!/bin/bash
#SBATCH --job-name=rolecall --nodes=2 --ntasks-per-node=1
# Distributes the clients of app.yaml over the machines of a job. Arguments after `job.sh` are passed to `rolecall run`.
set -euo pipefail
export CLIENTS=10
export PORT=$((20000 + SLURM_JOB_ID % 10000)) # jobs that share a machine have ports of their own
export CONDUCTOR=$(hostname):$PORT

# Certificates for this job alone, in a directory that all its machines see.
export ROLECALL_CERTS=$PWD/certs-$SLURM_JOB_ID
trap 'scancel --signal=TERM "$SLURM_JOB_ID"; wait; rm -r "$ROLECALL_CERTS"' EXIT # the signal ends the nodes
rolecall certs init --dir "$ROLECALL_CERTS"
rolecall certs issue conductor "client[1-$CLIENTS]" --dir "$ROLECALL_CERTS"

srun --output "nodes-$SLURM_JOB_ID.log" bash -c '
    first=$((SLURM_PROCID * CLIENTS / SLURM_NTASKS + 1))
    last=$(((SLURM_PROCID + 1) * CLIENTS / SLURM_NTASKS))
    exec rolecall node "client[$first-$last]" --listen 0.0.0.0:0 --join "$CONDUCTOR"' &

rolecall run app.yaml --listen "0.0.0.0:$PORT" "$@"
