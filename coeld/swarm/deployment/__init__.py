"""Chooses the layout: which device computes which part of a model. Pure.

Read the modules in this order:

- `triggers` and `drift` decide when a placement round opens, and `auction` runs it.
- `fleet` turns the devices' records into the planner's input.
- `planner` searches the `structures` for one device's bid; `outlines` and `partition` cut the model
  to fit.
- `price` ranks the candidates by the times of `cost`, with `network_cost` and `balance`.
- `mending` lists the repairs of the layout in use, and `moves` prices the change to any other.
- `standby` and `context` complete the chosen layout.
- `slow_holders` and `bursts` adapt it between rounds, and `chunks` sizes its pipeline's batches.
"""
