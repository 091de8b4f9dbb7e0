"""The agent's end of the engine: its process, its open models and their requests."""
