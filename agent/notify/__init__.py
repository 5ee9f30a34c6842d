"""Delivers this node's notices to external destinations, in order and at least once, without delaying the
core.

Start at `notifier`. `message` formats a notice for a destination, and `agent.health.incidents` decides what
is paged.
"""
