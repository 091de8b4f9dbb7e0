"""What the agent and the engine share: types, settings, the store, keys, the host."""
