"""Implements expert offloading: experts that a device serves but reads from its disk when they are
chosen.

They are not prefetched: wrong guesses would occupy the disk, which is the bottleneck.
"""
