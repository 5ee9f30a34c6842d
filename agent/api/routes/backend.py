"""The objects behind the API's routes."""

from __future__ import annotations

from dataclasses import dataclass

from agent.api.routes.core_commands import CoreCommands
from agent.api.views.facade import Facade
from agent.api.views.services import Services


@dataclass(frozen=True, kw_only=True)
class Backend:
    """One running agent, as the composition root presents it to the API. Used only on its event loop."""

    reports: Facade
    core: CoreCommands
    services: Services
