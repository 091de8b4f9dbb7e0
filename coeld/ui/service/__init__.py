"""Provides the parts of `coeld service install` that deal with the Python environment."""
