"""Keeps the periodic checks of the AWS account within a budget of API calls."""

import asyncio
import math
from typing import Any

from agent.aws.errors import OTHER_POLICY_REMEDY, SCP_REMEDY, UNAUTHORIZED_CODES, AwsError
from agent.aws.rate_limit import Rate, TokenBucket
from agent.aws.timeouts import time_budget
from recovery_kits.contract import Authority, Aws, Identity

BUDGET = Rate(burst=20, per_s=0.5)
MAX_CALL_S = 10.0  # The timeouts of a call may grow to this while the API is slow.
POLICY_REMEDY = (
    "run `kage aws setup` again with the same options, or give the node's role the policy that "
    "`kage iam-policy --with-doctor` prints"
)
DENIAL_REMEDIES = frozenset({POLICY_REMEDY, SCP_REMEDY, OTHER_POLICY_REMEDY})


class BudgetedSession:
    """The AWS session of one round of checks. It paces the calls, and sends equivalent calls only once."""

    def __init__(self, aws: Aws, bucket: TokenBucket) -> None:
        self._aws, self._bucket = aws, bucket
        self._results = dict[str, dict[str, Any] | AwsError]()

    async def ec2(self, operation: str, **parameters: Any) -> dict[str, Any]:
        """Call an EC2 operation as `call` does."""
        return await self.call("ec2", operation, **parameters)

    async def call(
        self,
        service: Any,
        operation: str,
        *,
        authority: Authority | None = None,
        role: str | None = None,
        **parameters: Any,
    ) -> dict[str, Any]:
        """Send a read or a dry run, or repeat its earlier result. A denial gets one of `DENIAL_REMEDIES`."""
        assert authority is None or parameters.get("DryRun"), f"a check must not call {operation}"
        # IAM authorizes a route by its table, so one dry run proves the permission for every destination.
        relevant = {name: value for name, value in parameters.items() if not name.startswith("Destination")}
        key = repr((service, operation, role, relevant if authority else parameters))
        if key not in self._results:
            await asyncio.sleep(self._bucket.take(math.inf) or 0)
            try:
                with time_budget(MAX_CALL_S, calls=1):
                    self._results[key] = await self._aws.call(
                        service, operation, authority=authority, role=role, **parameters
                    )
            except AwsError as error:
                if error.code in UNAUTHORIZED_CODES and role is None:
                    error.step = error.unless_scp(POLICY_REMEDY)
                self._results[key] = error
        if isinstance(result := self._results[key], AwsError):
            raise result
        return result

    async def identity(self) -> Identity:
        """Return the cached identity of this instance."""
        return await self._aws.identity()

    async def refresh_identity(self) -> Identity:
        """Reread the identity of this instance."""
        return await self._aws.refresh_identity()
