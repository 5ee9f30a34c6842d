"""The bookkeeping with which a step evaluates only the hierarchies that its event can affect.

Start at `changes`.
"""
