"""Keeps this device's state files and models intact while the daemon runs."""
