"""The form in which a node reports the calls that AWS denies or leaves unanswered.

A failure travels among the node's conditions, with the state "healthy", so that an older reader ignores it.
"""

from typing import NamedTuple

from agent.api.reports.condition_view import ConditionView

DENIED = "aws-denied"
ROLE_DENIED = "aws-role-denied"  # The call has used, or tried to assume, another role than the node's.
FORBIDDEN = "aws-forbidden"  # A service control policy has denied the call.
NO_CREDENTIALS = "aws-no-credentials"
UNREACHABLE = "aws-unreachable"
THROTTLED = "aws-throttled"
FAILING = "aws-failing"
KINDS = (DENIED, ROLE_DENIED, FORBIDDEN, NO_CREDENTIALS, UNREACHABLE, THROTTLED, FAILING)
ARBITER = "arbiter"  # The subject of all requests to the arbiter.


class AccessFailure(NamedTuple):
    """The last failure of one kind of call."""

    kind: str  # One of `KINDS`.
    subject: str
    operation: str  # Empty if it is unknown.
    code: str  # The error code.
    reason: str = ""  # AWS's own reason for a denial, which names the type of the policy.
    is_overridden: bool = False  # That policy overrides any permission that is added to the role.

    def to_view(self, node: str) -> ConditionView:
        """Return the failure as a condition of `node`."""
        text = f"{self.operation}: {self.code}" if self.operation else self.code
        phrase = {"id": "about", "what": self.operation, "why": self.code}
        if self.reason:
            phrase["overridden" if self.is_overridden else "reason"] = self.reason
        return ConditionView(
            node=node, kind=self.kind, subject=self.subject, state="healthy", text=text, phrase=phrase
        )

    @classmethod
    def from_view(cls, view: ConditionView) -> AccessFailure | None:
        """Return the failure that a condition carries, or None if the condition is of another kind."""
        if view.kind not in KINDS or view.phrase is None:
            return None
        phrase = view.phrase
        reason = str(phrase.get("overridden", phrase.get("reason", "")))
        operation, code = str(phrase.get("what")), str(phrase.get("why"))
        return cls(view.kind, view.subject, operation, code, reason, "overridden" in phrase)
