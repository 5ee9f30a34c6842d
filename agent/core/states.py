"""An alias of `agent.core.enums`, which is part of the public Python API for recovery kits."""

from agent.core.enums import *  # noqa: F403 (re-exports the whole module)
