"""Encrypted transport between nodes: heartbeats over UDP on every comm path, and messages over TCP."""
