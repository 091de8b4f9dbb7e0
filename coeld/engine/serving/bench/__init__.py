"""Measures this device: `coeld bench`, `coeld eval`, and the calibration of its kernels."""
