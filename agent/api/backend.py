"""The objects behind the API's routes."""

from __future__ import annotations

from dataclasses import dataclass

from agent.api.commands import CoreCommands
from agent.api.facade import Facade
from agent.api.services import Services


@dataclass(frozen=True, kw_only=True)
class Backend:
    """One running agent, as the composition root presents it to the API. Used only on its event loop."""

    reports: Facade
    core: CoreCommands
    services: Services
