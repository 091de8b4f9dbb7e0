"""Installs and runs llama.cpp for comparisons."""
