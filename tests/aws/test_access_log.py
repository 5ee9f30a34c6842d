"""Tests that failed AWS calls are classified by their error codes, and forgotten once AWS answers."""

import pytest

from agent.api.reports import aws_access
from agent.api.reports.aws_access import AccessFailure
from agent.aws.access_log import AccessLog
from agent.aws.errors import AwsError, AwsFault, error_from_response


def response(code: str, text: str = "", role: str | None = None) -> AwsError:
    return error_from_response("ec2", "ReplaceRoute", code, text=text, status=400, role=role)


@pytest.mark.parametrize(
    ("error", "kinds"),
    [
        (response("UnauthorizedOperation"), [aws_access.DENIED]),
        (response("UnauthorizedOperation", role="arn"), [aws_access.ROLE_DENIED]),
        (response("AccessDenied", "explicit deny in a service control policy"), [aws_access.FORBIDDEN]),
        (response("ExpiredToken"), [aws_access.NO_CREDENTIALS]),
        (response("RequestLimitExceeded"), [aws_access.THROTTLED]),
        (response("InternalError"), [aws_access.FAILING]),
        (TimeoutError(), [aws_access.UNREACHABLE]),
        (AwsError(AwsFault.THROTTLED, "ReplaceRoute", "OwnLimit", text=""), []),
        (response("InvalidRouteTableID.NotFound", "access is denied"), []),
        (response("DryRunOperation"), []),
    ],
)
def test_failure_is_classified_by_its_code(error: Exception, kinds: list[str]) -> None:
    log = AccessLog()
    log.record("route", response("AccessDenied"))
    log.record("route", error)
    assert [failure.kind for failure in log.list_failures()] == kinds


def test_answer_ends_only_the_failure_of_its_own_call() -> None:
    log = AccessLog()
    for subject in ("read", "write"):
        with pytest.raises(AwsError), log.watching(subject):
            raise response("AccessDenied")
    with log.watching("read"):
        pass
    (failure,) = log.list_failures()
    assert failure.subject == "write"
    assert AccessFailure.from_view(failure.to_view("a")) == failure
