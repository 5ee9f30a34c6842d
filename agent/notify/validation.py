"""Checks the local files and programs that a notification destination needs, without sending anything."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from agent.config.schema.notify import NotifySetup, ScriptParameters, SmtpParameters, WebhookParameters
from agent.notify.connection import tls_context
from agent.notify.contract import NotSentError
from agent.notify.secretfile import read_routing_key, read_secret
from agent.system.blocking import BlockingRunner
from agent.system.text import shell_word
from recovery_kits.contract import Finding

DISK_TIMEOUT_S = 5.0


async def findings(setup: NotifySetup) -> list[Finding]:
    """Return findings for a destination's unreadable or exposed secrets, unusable CA files and missing
    programs.
    """
    disk = BlockingRunner("the disk", timeout_s=DISK_TIMEOUT_S, max_pending=1)
    try:
        return await disk.run(lambda: list(_check_destination(setup)))
    except OSError as error:
        return [Finding(error.strerror or str(error), "check the disk that holds the destination's files")]


def _check_destination(setup: NotifySetup) -> Iterator[Finding]:
    match setup.parameters:
        case SmtpParameters() as smtp:
            yield from _check_secret_file(smtp.password_file)
            yield from _check_ca_file(smtp.ca_file)
        case WebhookParameters() as webhook:
            read = read_routing_key if webhook.format == "pagerduty" else read_secret
            yield from _check_secret_file(webhook.secret_file, read)
            yield from _check_ca_file(webhook.ca_file)
        case ScriptParameters() as script:
            if not os.access(script.command[0], os.X_OK):
                program = script.command[0]
                yield Finding(
                    f"{program} does not exist or is not executable",
                    f"install the program and run chmod +x {shell_word(program)}",
                )


def _check_secret_file(path: Path | None, read: Callable[[Path], str] = read_secret) -> Iterator[Finding]:
    if path is not None:
        try:
            read(path)
        except NotSentError as error:
            yield Finding(error.reason, error.hint or "store the secret in a separate file with mode 0400")


def _check_ca_file(path: Path | None) -> Iterator[Finding]:
    if path is not None:
        try:
            tls_context(path)
        except OSError as error:
            reason = error.strerror or str(error)
            yield Finding(
                f"cannot load CA certificates from {path}: {reason}",
                "write the certificates to this file in PEM format",
            )
