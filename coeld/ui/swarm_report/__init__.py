"""Measures a running swarm for `coeld bench --swarm`, and writes up the results.

The results are meant to be published. `figures` therefore has no field for a device's name, id or
address, a path, or the text of an error, and all prompts are coeld's own.
"""
