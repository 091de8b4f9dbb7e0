"""The engine process: scheduler, model, KV cache and connections to peers. Started by the agent."""
