"""Reads the processor's cores, clock and load."""
