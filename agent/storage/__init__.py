"""The agent's durable files: the state database, the journal and the notice log.

Start at `stores`, which lists everything that a node stores.
"""
