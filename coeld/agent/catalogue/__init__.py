"""Knows the swarm's models for the API, and installs new ones."""
