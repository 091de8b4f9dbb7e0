"""Connects engines with each other: frames, sockets, TLS and relays."""
