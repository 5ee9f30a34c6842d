"""Remembers which calls AWS currently denies or leaves unanswered, so that the status can name that cause.

An entry is no fault by itself, because some calls are optional. It only explains the errors that quote it.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from agent.api.reports import aws_access
from agent.api.reports.aws_access import AccessFailure
from agent.aws.errors import OTHER_POLICY_REMEDY, SCP_REMEDY, UNAUTHORIZED_CODES, AwsError, AwsFault

_KINDS = {
    AwsFault.AUTH: aws_access.NO_CREDENTIALS,
    AwsFault.NETWORK: aws_access.UNREACHABLE,
    AwsFault.THROTTLED: aws_access.THROTTLED,
    AwsFault.SERVER: aws_access.FAILING,
}
_LOCAL_CODES = frozenset({"OwnLimit", "NoThread"})  # The agent itself has held the request back.


class AccessLog:
    """The last failure of each kind of call that has not been answered since. Use it on the event loop."""

    def __init__(self) -> None:
        self._failures = dict[str, AccessFailure]()

    def list_failures(self) -> list[AccessFailure]:
        """Return the current failures, newest first."""
        return list(reversed(self._failures.values()))

    @contextmanager
    def watching(self, subject: str) -> Iterator[None]:
        """Record the outcome of the call in the `with` block. `subject` names its kind, of a finite set."""
        try:
            yield
        except AwsError as error:
            self.record(subject, error)
            raise
        self.record(subject, None)

    def record(self, subject: str, error: BaseException | None) -> None:
        """Replace the failure of `subject`, or forget it if `error` does not concern the access to AWS."""
        self._failures.pop(subject, None)
        if isinstance(error, TimeoutError):
            self._failures[subject] = AccessFailure(aws_access.UNREACHABLE, subject, "", "TimedOut")
        elif isinstance(error, AwsError) and (kind := _classify(error)):
            self._failures[subject] = AccessFailure(
                kind,
                subject,
                error.operation,
                error.code,
                reason=error.denial_reason,
                is_overridden=error.step == OTHER_POLICY_REMEDY,
            )


def _classify(error: AwsError) -> str:
    if error.code not in UNAUTHORIZED_CODES:
        return "" if error.code in _LOCAL_CODES else _KINDS.get(error.kind, "")
    if error.step == SCP_REMEDY:
        return aws_access.FORBIDDEN
    return aws_access.ROLE_DENIED if error.role or error.operation == "AssumeRole" else aws_access.DENIED
