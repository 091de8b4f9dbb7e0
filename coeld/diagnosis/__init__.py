"""Finds what is wrong with a device or a swarm, and what helps."""
