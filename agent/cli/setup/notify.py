"""`kage notify test`: send test notifications directly from this host, without a running agent."""

import asyncio
import sys
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import closing

from agent.api.reports import NotifyTestView
from agent.config.errors import ConfigError
from agent.config.load import load
from agent.config.local_node import local_voter
from agent.config.model import Config
from agent.config.schema.notify import NotifySetup
from agent.core.text.output import join_output
from agent.notify.cloudwatch import CloudWatch
from agent.notify.contract import NotSentError
from agent.notify.factory import RegionalSessions, open_destination
from agent.notify.message import sample_message
from agent.system.text import one_line
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint
from agent.terminal.output import print_error, print_json
from recovery_kits.registry import kits

SEND_TIMEOUT_S = 60.0  # The timeout for each destination.


def send_tests(options: Namespace) -> int:
    """Send a test notification to the named destination or to all concurrently, ignoring their filters."""
    try:
        config = load(options.config, kits())
    except ConfigError as exc:
        print_error(str(exc), load_error_hint(options.config, "kage notify test --config FILE"))
        return exits.USAGE
    chosen = [setup for setup in config.notify if options.name in (None, setup.name)]
    if not chosen:
        names = ", ".join(setup.name for setup in config.notify)
        error = (
            f'unknown notification destination "{options.name}"'
            if options.name
            else "no notification destination is configured"
        )
        print_error(
            error,
            f"the configured destinations are {names}"
            if names
            else "add a [notify.NAME] table to the configuration",
        )
        return exits.USAGE
    node = local_voter(config, options.node) or options.node or "(unknown node)"
    results = asyncio.run(_send_all(config, chosen, node))
    if options.json:
        print_json(results)
    else:
        sys.stdout.write("".join(f"{_format_result(result)}\n" for result in results))
    return exits.OK if all(result.sent for result in results) else exits.REFUSED


async def _send_all(config: Config, chosen: Sequence[NotifySetup], node: str) -> list[NotifyTestView]:
    with closing(RegionalSessions(config)) as sessions:
        return list(await asyncio.gather(*(_send(config, setup, node, sessions) for setup in chosen)))


async def _send(config: Config, setup: NotifySetup, node: str, sessions: RegionalSessions) -> NotifyTestView:
    cluster, started_at = config.cluster.name, time.monotonic()
    destination = open_destination(setup, cluster, node, sessions)
    failure = ""
    try:
        async with asyncio.timeout(SEND_TIMEOUT_S):
            if isinstance(destination, CloudWatch):
                await destination.put(0)
            else:
                await destination.send(sample_message(node, cluster, setup.table.language))
    except NotSentError as error:
        failure = join_output(str(error), error.output)
    except TimeoutError:
        failure = f"the destination did not respond within {SEND_TIMEOUT_S:g} s"
    took_ms = round((time.monotonic() - started_at) * 1_000)
    return NotifyTestView(
        name=setup.name, kind=setup.table.kind, sent=not failure, why=failure, took_ms=took_ms
    )


def _format_result(result: NotifyTestView) -> str:
    outcome = f"sent in {result.took_ms} ms" if result.sent else f"failed: {one_line(result.why)}"
    return f"{result.name} ({result.kind}): {outcome}"
