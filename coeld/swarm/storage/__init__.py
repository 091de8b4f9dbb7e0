"""Decides which weights a device keeps on its disk. Pure."""
