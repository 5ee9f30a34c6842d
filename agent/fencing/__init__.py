"""Fencing of other nodes (through EC2 or fence agents) and self-fencing (through sysrq, the guardian process
or a watchdog).

Start at `levels` for other nodes, and at `guardian` for this one.
"""
