"""Manages the paged KV cache, its memory budget and its copy on disk."""
