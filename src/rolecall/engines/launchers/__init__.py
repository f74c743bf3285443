"""One launcher for each kind of place where nodes run."""
