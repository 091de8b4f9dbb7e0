"""Provides what all parts of the agent use: waits, an HTTP client and time estimates."""
