"""The container for the agent components that the API's routes depend on."""

from dataclasses import dataclass
from functools import cached_property

from agent.server.backend.core_commands import CoreCommands
from agent.server.backend.evidence import EvidenceCache
from agent.server.backend.sequences import Sequences
from agent.server.views.facade import Facade
from agent.server.views.services import Services


@dataclass(frozen=True, kw_only=True)
class Backend:
    """The parts of a running agent that the API uses: reports, core commands and services.

    They must be used only on the agent's event loop.
    """

    reports: Facade
    core: CoreCommands
    services: Services

    @cached_property
    def evidence(self) -> EvidenceCache:
        """Return the cache of the evidence for the health state."""
        return EvidenceCache(self)

    @cached_property
    def sequences(self) -> Sequences:
        """Return the runner of the sequences that start or stop everything."""
        return Sequences(self)
