"""Decodes and scales the images in requests, and encodes them on this device and on others."""
