"""Writes and merges the rows of the shared table: members, keys, aliases and deletions. Pure."""
