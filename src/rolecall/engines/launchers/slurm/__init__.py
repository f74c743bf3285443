"""The engine `slurm`: one host for each task of a Slurm job."""
