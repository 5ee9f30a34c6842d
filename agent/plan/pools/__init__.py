"""Pure planning logic that decides on which nodes the instances of a managed pool run.

Like the core, this package performs no I/O. Pools have no ownership: a surplus instance does no harm, so an
instance needs no lease from a majority.
"""
