"""The top layer: opens models, and turns text and images into requests, and tokens into text."""
