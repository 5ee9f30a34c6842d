"""Recovery kits. A kit restores, removes, checks and recovers one kind of resource on this node."""

import agent  # noqa: F401 (installs the import hook for former module paths, also those of this package)
