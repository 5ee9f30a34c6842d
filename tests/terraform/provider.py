"""A long-running process of the AWS provider, which Terraform would otherwise start several times per plan.

The process has one configuration at a time, so it must serve only one command at a time. It calls AWS from
its own network namespace, and with the credentials in its own environment.
"""

import re
from pathlib import Path

from tests.machines.machine import wait_until

VARIABLE = "TF_REATTACH_PROVIDERS"
START_TIMEOUT_S = 120.0
# In its debug mode, the provider would log every call.
_SETTINGS = ("TF_LOG_SDK=off", "TF_LOG_PROVIDER_AWS=off")
_ADDRESS = re.compile(rf"{VARIABLE}='(.+)'")


def _find_program(folder: Path) -> Path | None:
    """Return the provider's program, or None unless `folder` is initialised."""
    return next(folder.glob(".terraform/providers/*/hashicorp/aws/*/*/terraform-provider-aws*"), None)


def read_version(folder: Path) -> str:
    """Return the provider's version, or "" unless `folder` is initialised."""
    program = _find_program(folder)
    return program.parents[1].name if program else ""


def command(folder: Path, sockets: Path) -> list[str]:
    """Return the command line that runs the provider of an initialised folder, until its parent exits."""
    settings = (*_SETTINGS, f"TMPDIR={sockets}")
    return ["setpriv", "--pdeathsig", "KILL", "env", *settings, str(_find_program(folder)), "-debug"]


def wait_ready(log: Path) -> dict[str, str]:
    """Wait until a provider has logged its address, and return the variable that makes Terraform use it."""
    wait_until(lambda: _ADDRESS.search(log.read_text()), START_TIMEOUT_S, f"{log} has the provider's address")
    return {VARIABLE: _ADDRESS.findall(log.read_text())[0]}
