#!/bin/bash
#SBATCH --job-name=rolecall --ntasks=2 --time=1:00:00
#SBATCH --signal=USR1@300 --requeue --open-mode=append
exec rolecall run ../fedavg/app.yaml --engine slurm "$@"
