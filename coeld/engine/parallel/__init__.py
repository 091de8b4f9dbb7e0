"""The second layer: runs batches across devices, in groups and pipelines."""
