"""Delivers this node's notices to external destinations, in order and at least once, without delaying the
core.
"""
