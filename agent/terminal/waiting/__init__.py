"""Waits for the agents to finish an operation.

`polling` has the one loop, and a command supplies its goal.
"""
