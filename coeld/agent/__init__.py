"""The agent process: HTTP APIs, gossip, membership and weight transfers. Starts the engine."""
