"""What the agent has its console know."""

from __future__ import annotations

from agent.api.reports import ConsoleReport, ConsoleUser, ConsoleWeb
from agent.api.views.source import ReportSource
from agent.config.schema.console import ConsoleSetup


def console_report(agent: ReportSource) -> ConsoleReport:
    """By the configuration in force."""
    config = agent.config
    return ConsoleReport(
        cluster=config.cluster.name,
        node=agent.me,
        nodes=list(config.cluster.nodes),
        secrets=[secret.hex() for secret in agent.comm.keyring.console_secrets()],
        rights=[secret.hex() for secret in agent.comm.keyring.rights_secrets()],
        web=_web(config.console) if config.console is not None else None,
    )


def _web(setup: ConsoleSetup) -> ConsoleWeb:
    return ConsoleWeb(
        certificate=str(setup.table.certificate),
        certificate_key=str(setup.table.certificate_key),
        domain=setup.table.domain,
        port=setup.table.port,
        users=[
            ConsoleUser(name=name, role=each.role, password=each.password)
            for name, each in setup.users.items()
        ],
    )
