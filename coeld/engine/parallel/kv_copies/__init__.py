"""Copies KV pages to other devices, and fetches them after a failure or a new layout."""
