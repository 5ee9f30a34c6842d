"""Block-level tracking of the writes that an absent target misses, and their delivery when it returns.

docs/decisions/0015-block-record.md describes the states and explains why each transition is safe.
`supervisor` and `launcher` run in the agent. The other modules also run in helper processes, which need no
third-party packages.
"""
