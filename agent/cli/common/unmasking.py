"""Restores the masked values in an agent's rejection of a configuration, for the operator who submitted it.

Agents mask values that may be secret, because they also log their rejections. The operator has the text of
the configuration, so the CLI repeats the kits' validation and shows its unmasked errors.
"""

import asyncio
from pathlib import Path

from agent.cli.common.host_checks import find_kit_problems
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.redaction import HIDDEN, redact
from recovery_kits.registry import kits

MASKED_NOTE = (
    f"{HIDDEN} replaces a value that may be secret. To see it, run `kage check FILE` with this configuration "
    "on the node that rejected it."
)


def unmask_rejection(rejection: str, text: str, name: str, node: str) -> str:
    """Return `rejection` with each masked error replaced by the same error as found on this host.

    `text` is the rejected configuration, `name` its name in the errors, and `node` the name of this host.
    """
    try:
        config = parse(text, Path(name), kits(), None)
    except ConfigError as error:
        secrets, problems = error.secrets, [problem.message for problem in error.problems]
    else:
        tags = [tag for tag in config.resources if f"{tag}: " in rejection]
        secrets, problems = config.secrets, asyncio.run(find_kit_problems(config, node, tags))
    for problem in problems:
        rejection = rejection.replace(redact(problem, secrets), problem)
    return f"{rejection}\n{MASKED_NOTE}" if HIDDEN in rejection else rejection
