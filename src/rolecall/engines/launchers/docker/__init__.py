"""Nodes in containers: of one Docker Engine, or of a swarm."""
