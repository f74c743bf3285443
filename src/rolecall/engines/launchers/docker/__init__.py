"""Launchers that run nodes in containers, on one Docker Engine or in a swarm."""
