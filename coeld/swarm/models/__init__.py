"""Decides which models are installed, open and current, and which targets of an alias. Pure."""
