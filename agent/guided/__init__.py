"""The shared parts of the guided commands: repeatable steps, claims on hierarchies, and changes to hosts.

Start at `steps`, which shows a plan, asks for confirmation and applies it.
"""
