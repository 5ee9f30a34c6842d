"""Builds the report that gives the web console its settings and signing secrets."""

from agent.api.reports import ConsoleReport, ConsoleUser, ConsoleWeb
from agent.config.schema.console import ConsoleSetup
from agent.server.views.source import ReportSource


def console_report(agent: ReportSource) -> ConsoleReport:
    """Return the web console's settings and the signing secrets derived from the cluster keys."""
    config = agent.config
    return ConsoleReport(
        cluster=config.cluster.name,
        node=agent.me,
        nodes=list(config.cluster.nodes),
        secrets=[secret.hex() for secret in agent.comm.keyring.console_secrets()],
        rights=[secret.hex() for secret in agent.comm.keyring.admin_token_secrets()],
        web=_web(config.console) if config.console is not None else None,
    )


def _web(setup: ConsoleSetup) -> ConsoleWeb:
    return ConsoleWeb(
        certificate=str(setup.table.certificate),
        certificate_key=str(setup.table.certificate_key),
        domain=setup.table.domain,
        port=setup.table.port,
        users=[
            ConsoleUser(name=name, role=user.role, password=user.password)
            for name, user in setup.users.items()
        ],
    )
