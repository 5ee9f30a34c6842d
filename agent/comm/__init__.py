"""Encrypted transport between nodes: heartbeats over UDP on every comm path, and messages over TCP.

Start at `comm`. The services call their peers through `rpc`.
"""
