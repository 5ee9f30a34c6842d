"""The base class of the kits whose resource is only a setting of the AWS account, such as a route.

Invariants:
- A setting that another tool has changed is written again in place (`Check.drifted`). If the account rejects
  that, the resource stays in service with an alarm, because a move would interrupt the remaining clients.
"""

from dataclasses import replace

from recovery_kits.contract import Aws, Finding, Kit, KitError, WorksInPart


class AccountError(KitError):
    """Raised when an action lacks a permission or a shared object, so that the host is not at fault.

    Like a missing script, it fails a takeover, but does not move a hierarchy that already works on this node.
    """

    def __init__(self, tag: str, action: str, reason: str) -> None:
        super().__init__(tag, action, reason, missing=True)


class AccountKit[P](Kit[P]):
    """A kit that directs clients to the active node by changing the AWS account."""

    async def reassert(self) -> None:
        """Write the setting again. Raise WorksInPart if the account does not allow that."""
        try:
            await self._write_again()
        except AccountError as error:
            raise WorksInPart(error.tag, error.action, error.reason) from error

    async def audit(self, aws: Aws) -> list[Finding]:
        """Return the account's problems that concern this resource on this node, making all calls with `aws`.

        The agent calls this method periodically on the owner and on the standbys.
        """
        return await type(self)(self.parameters, replace(self.tools, aws=aws)).validate()

    async def _write_again(self) -> None:
        await self.restore()
