"""Finds the best address and adapter for each other device, and measures the link.

Paths are local knowledge, so they are not in the route table: the bus, the HTTP client and the
engine each ask for the address of a device id. When the engine gets no pong, or a neighbour misses
two heartbeats, the agent probes all paths to that device, and switches if only another one answers.
"""
