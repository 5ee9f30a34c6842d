"""Proves with EC2's `DryRun` that this node may make the changes of a takeover."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import ALWAYS, Aws, Finding

Change = tuple[str, Mapping[str, Any]]  # an EC2 operation and its arguments


async def denied_changes(aws: Aws, changes: Iterable[Change]) -> list[Finding]:
    """Dry-run `changes` in parallel, and return a finding for each one that this node may not make.

    A dry run changes nothing, so it needs no authority over the hierarchy. Raise AwsError if EC2 gives no
    conclusive response.
    """
    findings = list[Finding]()
    for error in await asyncio.gather(*(_dry_run(aws, *change) for change in changes)):
        if error is not None and error.unanswered:
            raise error
        # Other errors concern the object's present state, such as a volume that the owner still uses.
        if error is not None and error.kind is AwsFault.AUTH:
            findings.append(Finding(str(error), error.step, access=True))
    return list(dict.fromkeys(findings))


async def _dry_run(aws: Aws, operation: str, arguments: Mapping[str, Any]) -> AwsError | None:
    try:
        await aws.ec2(operation, authority=ALWAYS, DryRun=True, **arguments)
    except AwsError as error:
        return None if error.code == "DryRunOperation" else error  # EC2 reports success as this error.
    return None
