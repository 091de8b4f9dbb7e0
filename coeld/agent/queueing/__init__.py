"""Holds requests until their model is ready, and follows their progress."""
