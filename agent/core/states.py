"""The former name of `agent.core.enums`, retained for recovery kits that import it."""

from __future__ import annotations

from agent.core.enums import *  # noqa: F403 (re-exports the whole module)
