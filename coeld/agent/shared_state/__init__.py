"""Keeps this device's copy of the shared table, and its files."""
