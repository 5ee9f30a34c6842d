"""Recovery kits: plugins that start, stop, monitor and repair one type of resource on the local node.

A kit is comparable to a Pacemaker resource agent. `recovery_kits.contract` defines the interface.
"""

import agent  # noqa: F401 (installs the import hook for former module paths, also those of this package)
