"""Recovery kits: plugins that start, stop, monitor and repair one type of resource on the local node.

A kit is comparable to a Pacemaker resource agent. `recovery_kits.contract` defines the interface.
"""
