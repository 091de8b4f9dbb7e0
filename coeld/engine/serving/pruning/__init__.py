"""Finds a model's pruning schedules by measurement, and applies them to requests."""
