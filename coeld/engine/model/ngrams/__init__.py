"""Turns token ids into rows of a model's n-gram embedding table, which stays on disk."""
