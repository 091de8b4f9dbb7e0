"""Serves the native API of llama.cpp's server, as forms of the common request."""
