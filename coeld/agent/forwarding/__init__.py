"""Runs each request on the member that is predicted to finish it first.

The *entry* is the device that a client reaches: it checks the key, admits the request and speaks
the protocol. The *coordinator* computes the answer, and never passes a request on. `choice` picks
it, and `moves` picks another while the request still waits. `forwarder` is the entry's end, and
coeld.agent.api.coordinating the coordinator's.
"""
