"""Proves with EC2's `DryRun` that this node may make the changes of a takeover."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from agent.aws import AwsError, AwsFault
from recovery_kits.contract import ALWAYS, Aws, Finding

Change = tuple[str, Mapping[str, Any]]  # an EC2 operation and its arguments
# Dry runs count towards the rate limit of changes, whose burst is 50. The move that follows a check needs the
# rest, and must not be throttled while the service is stopped.
MAX_DRY_RUNS_PER_OPERATION = 20


async def denied_changes(aws: Aws, changes: Iterable[Change]) -> list[Finding]:
    """Dry-run `changes` in parallel, and return a finding for each one that this node may not make.

    A dry run changes nothing, so it needs no authority over the hierarchy. Raise AwsError if EC2 gives no
    conclusive response. A note reports the changes that exceed `MAX_DRY_RUNS_PER_OPERATION`.
    """
    by_operation = defaultdict[str, list[Change]](list)
    for change in changes:
        by_operation[change[0]].append(change)
    findings = [
        Finding(
            f"only the first {MAX_DRY_RUNS_PER_OPERATION} of {len(group)} {operation} calls are dry-run, "
            "because more could exhaust EC2's rate limit",
            "prove the other permissions with a switchover",
            note=True,
            access=True,
        )
        for operation, group in by_operation.items()
        if len(group) > MAX_DRY_RUNS_PER_OPERATION
    ]
    sample = [change for group in by_operation.values() for change in group[:MAX_DRY_RUNS_PER_OPERATION]]
    for error in await asyncio.gather(*(_dry_run(aws, *change) for change in sample)):
        if error is not None and error.unanswered:
            raise error
        # Other errors concern the object's present state, such as a volume that the owner still uses.
        if error is not None and error.kind is AwsFault.AUTH:
            findings.append(Finding(str(error), error.step, access=True, code="denied"))
    return list(dict.fromkeys(findings))


async def _dry_run(aws: Aws, operation: str, arguments: Mapping[str, Any]) -> AwsError | None:
    try:
        await aws.ec2(operation, authority=ALWAYS, DryRun=True, **arguments)
    except AwsError as error:
        return None if error.code == "DryRunOperation" else error  # EC2 reports success as this error.
    return None
