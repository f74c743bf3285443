"""The conductor of a run: deployment, membership, the state of the run and its results."""
