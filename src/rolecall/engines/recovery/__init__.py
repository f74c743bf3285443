"""What lets roles continue elsewhere or later: checkpoints, resuming and migration."""
