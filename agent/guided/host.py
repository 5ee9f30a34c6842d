"""The guided commands' access to the local host, and to other hosts through their agents."""

from collections.abc import Iterator
from contextlib import contextmanager

from agent.api.requests.hosts import HostError, HostReport
from agent.guided.hosts import system
from agent.guided.steps import StepError


@contextmanager
def step_errors() -> Iterator[None]:
    """Convert a HostError into a StepError."""
    try:
        yield
    except HostError as error:
        raise StepError(error.text, error.hint) from error


def require_success(node: str, report: HostReport) -> HostReport:
    """Return the report of a host request, or raise StepError if the request has failed on `node`."""
    if report.error:
        raise StepError(f"{node}: {report.error}", report.hint)
    return report


@step_errors()
def run(program: str, *arguments: str) -> str:
    """Run a program and return its output. Raise StepError if it is missing, fails or times out."""
    return system.run(program, *arguments)


systemctl = step_errors()(system.systemctl)
show_unit = step_errors()(system.show_unit)
is_running = step_errors()(system.is_running)
disable = step_errors()(system.disable)
