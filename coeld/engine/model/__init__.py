"""Holds weights in memory, and the graphs that compute with them."""
