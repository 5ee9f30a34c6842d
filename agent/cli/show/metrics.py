"""`kage metrics`."""

from __future__ import annotations

from argparse import Namespace

from agent.api.client import AgentClient
from agent.cli.ui.terminal import print_text


def show_metrics(options: Namespace) -> int:
    """What Prometheus would read; with --json the same text as a string."""
    text = AgentClient(options.socket).metrics()
    return print_text(text, json=options.json)
