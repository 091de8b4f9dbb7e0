"""Keeps the next turn of a conversation in the prefix cache, and explains why a prompt is not."""
