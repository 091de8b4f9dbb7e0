"""The agent's decisions, as pure functions: perception, deployment and update."""
