"""The protocol between the agent and its engine process.

The agent sends `commands` and the engine sends `events`, both tagged structs; `link` frames them.
`node` has those among them that are also the events and effects of the agent's node.
The agent starts the engine with `options` and one end of a socket pair. When that closes, the
engine ends, so neither process outlives the other and there is no path to clean up.
"""
