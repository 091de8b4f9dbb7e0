"""The third layer: schedules requests, and samples their tokens."""
