"""`kage metrics`: print the local agent's Prometheus metrics."""

from argparse import Namespace

from agent.api.client import AgentClient
from agent.terminal.output import print_text


def show_metrics(options: Namespace) -> int:
    """Print the agent's metrics in the Prometheus text format, wrapped in a JSON object with `--json`."""
    text = AgentClient(options.socket).metrics()
    return print_text(text, json=options.json)
