"""The agent's durable files: the state database, the journal, the notice log and the stored documents.

Start at `stores`, which lists everything that a node stores.
"""
