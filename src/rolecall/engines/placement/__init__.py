"""Automatic offloading: a resource monitor on each node, a planner, and its policies."""
