"""The what-if simulation behind `kage plan`, which runs the core on copies of node states in virtual time.

Start at `simulation`. The subpackage `pools` plans the instances of managed pools.
"""
