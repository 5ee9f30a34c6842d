"""`AwsError` and the classification of AWS failures by what they mean for the cluster and the operator.

This module does not import botocore, so kits and tests can import it cheaply.
"""

import re
from enum import Enum

from agent.system.quotations import replace_bodies


class AwsFault(Enum):
    """The category of a failed AWS call, available as `AwsError.kind`."""

    AUTH = "not permitted"  # A permission is missing, or the credentials are missing or have expired.
    THROTTLED = "throttled"  # A rate limit rejected the request. A later retry may succeed.
    NOT_FOUND = "not found"  # AWS responded that the object does not exist.
    NETWORK = "no answer"  # No response arrived in time. A change may or may not have been applied.
    REFUSED = "refused"  # The request is invalid.
    SERVER = "server error"  # AWS had an internal error. A change may or may not have been applied.
    # The request was not sent because this node's authority over the hierarchy has expired. Another node may
    # already have changed the object.
    NO_AUTHORITY = "not sent"


NETWORK_HINT = (
    "check that this host can reach the AWS API (route, security group, VPC endpoint), then try again"
)
INCONCLUSIVE_FAULTS = frozenset(
    {AwsFault.THROTTLED, AwsFault.NETWORK, AwsFault.SERVER, AwsFault.NO_AUTHORITY}
)
UNAUTHORIZED_CODES = frozenset(
    {"AccessDenied", "AccessDeniedException", "AuthorizationError", "UnauthorizedOperation"}
)
CREDENTIAL_CODES = frozenset(
    {
        "AuthFailure",
        "ExpiredToken",
        "ExpiredTokenException",
        "IncompleteSignature",
        "InvalidAccessKeyId",
        "InvalidClientTokenId",
        "InvalidSignatureException",
        "InvalidToken",
        "MissingAuthenticationToken",
        "RequestExpired",
        "RequestTimeTooSkewed",
        "SignatureDoesNotMatch",
        "UnrecognizedClientException",
    }
)
TOO_MANY_REQUESTS = 429  # HTTP status code
THROTTLE_CODES = frozenset(
    {
        "EC2ThrottledException",
        "PriorRequestNotComplete",
        "ProvisionedThroughputExceededException",
        "RequestLimitExceeded",
        "RequestThrottled",
        "SlowDown",
        "Throttling",
        "ThrottlingException",
        "TooManyRequestsException",
    }
)
SERVER_CODES = frozenset(
    {
        "ConditionalRequestConflict",  # S3: another write to the same object was in progress.
        "InternalError",
        "InternalFailure",
        "InternalServerError",
        "OperationAborted",
        "ReplicatedWriteConflictException",
        "RequestTimeout",
        "ServiceUnavailable",
        "Unavailable",
    }
)
NOT_FOUND_CODES = frozenset({"NoSuchBucket", "NoSuchHostedZone", "NoSuchKey", "ResourceNotFoundException"})
NODE_ROLE = "the node's role"
INSTANCE_ROLE = "the instance role"  # the expected source of a node's credentials
IAM_NAMES = {"elbv2": "elasticloadbalancing"}  # IAM service prefixes that differ from botocore's names
CREDENTIALS_HINT = "check that the instance has an instance profile and that its clock is correct"
SCP_REMEDY = (
    "ask an administrator of your AWS organization to allow the call in its service control policies (SCPs), "
    "which no IAM policy in this account can override"
)
OTHER_POLICY_REMEDY = "allow the call in the policy that AWS names, which no further permission overrides"
_DECODE_HINT = (
    "[if the IAM policy allows this call, suspect a service control policy (SCP); "
    "`aws sts decode-authorization-message` shows the denying statement]"
)
# AWS ends a denial with one of these two clauses, which name the type of the responsible policy.
_REASON = re.compile(
    r"because (?P<implicit>no [\w -]{1,60}? allows)"
    r"|(?P<explicit>an explicit deny(?: in an? [\w -]{1,60})?)"
)
_MISSING_PERMISSION = "no identity-based policy allows it"
_DENIAL = re.compile(
    r"User: (?P<user>\S+) is (?P<denial>not authorized to perform: \S+)"
    r"(?: on resource: (?P<resource>\S+))?(?P<reason>.*)",
    re.DOTALL,
)


class AwsError(Exception):
    """A failed AWS call.

    `kind` classifies the failure. `operation`, `code` and `text` are the API operation, the error code and
    the error message. The string form is `OPERATION: CODE: TEXT (SUGGESTED FIX)`, for example `ReplaceRoute:
    UnauthorizedOperation: … (grant ec2:ReplaceRoute to the node's role)`.
    """

    def __init__(  # noqa: PLR0917 (kits may pass these by position)
        self, kind: AwsFault, operation: str, code: str, text: str, step: str = "", role: str | None = None
    ) -> None:
        call = f"{operation} as {role}" if role else operation
        text = replace_bodies(text)
        super().__init__(f"{call}: {code}: {text.strip()}" + (f" ({step})" if step else ""))
        self.kind, self.operation, self.code, self.text = kind, operation, code, text.strip()
        self.step = step  # the suggested fix for the operator, or ""
        self.role = role  # the ARN of the assumed role, or None if the node's own credentials were used

    @property
    def unanswered(self) -> bool:
        """Return whether the failure is inconclusive, so that it says nothing about the state of the AWS
        object.

        This is true for throttling, network errors, server errors and expired authority. A kit reports such a
        failure as `Unanswered` or `Check.unknown`, which does not cause a failover.
        """
        return self.kind in INCONCLUSIVE_FAULTS

    @property
    def maybe_applied(self) -> bool:
        """Return whether AWS may have applied the requested change despite this error."""
        return self.kind in {AwsFault.NETWORK, AwsFault.SERVER}

    @property
    def passing(self) -> bool:
        """Return whether the failure is transient, so that retrying the same call may succeed."""
        return self.unanswered and self.kind is not AwsFault.NO_AUTHORITY

    def unless_scp(self, advice: str) -> str:
        """Return `advice` to grant a permission, unless a policy such as an SCP would override that grant."""
        return self.step if self.step in (SCP_REMEDY, OTHER_POLICY_REMEDY) else advice

    @property
    def denial_reason(self) -> str:
        """Return AWS's own reason for a denial, such as "no VPC endpoint policy allows it", or ""."""
        return _find_reason(self.text) if self.code in UNAUTHORIZED_CODES else ""


def error_from_response(
    service: str, operation: str, code: str, *, text: str, status: int, role: str | None = None
) -> AwsError:
    """Build an AwsError from the error code, message and HTTP status of an AWS error response."""
    kind, step = _classify_response(service, operation, code, status=status, role=role)
    if code in UNAUTHORIZED_CODES:
        # AWS names the type of the policy only in the message. EC2 may give nothing but an encoded one.
        reason = _find_reason(text)
        if "service control policy" in text:
            step = SCP_REMEDY
        elif reason and reason != _MISSING_PERMISSION:
            step = OTHER_POLICY_REMEDY
        elif "Encoded authorization" in text and not reason:
            text += f" {_DECODE_HINT}"
        text = _lead_with_denial(text)
    return AwsError(kind, operation, code, text=text, step=step, role=role)


def _find_reason(text: str) -> str:
    if (found := _REASON.search(text)) is None:
        return ""
    return f"{found['implicit']} it" if found["implicit"] else found["explicit"].strip()


def _lead_with_denial(text: str) -> str:
    """Reorder AWS's message so that the denied action and the reason precede the long ARNs."""
    if (found := _DENIAL.search(text)) is None:
        return text
    reason, marker, encoded = found["reason"].partition("Encoded authorization")
    denial = f"{found['denial']}{reason}".rstrip(". ")
    subjects = ", ".join(f"{name} {found[name].rstrip('.')}" for name in ("user", "resource") if found[name])
    # The encoded message has hundreds of characters, and matters only if AWS gives no reason.
    return f"{denial} ({subjects})" + (f". {marker}{encoded}" if _DECODE_HINT in encoded else "")


def _classify_response(
    service: str, operation: str, code: str, *, status: int, role: str | None
) -> tuple[AwsFault, str]:
    if code in THROTTLE_CODES or status == TOO_MANY_REQUESTS:
        return AwsFault.THROTTLED, ""
    if code in UNAUTHORIZED_CODES:
        return AwsFault.AUTH, _permission_hint(service, operation, role)
    if code in CREDENTIAL_CODES:
        return AwsFault.AUTH, CREDENTIALS_HINT
    if code in SERVER_CODES or status >= 500:
        return AwsFault.SERVER, ""
    if code in NOT_FOUND_CODES or code.endswith("NotFound"):
        return AwsFault.NOT_FOUND, ""
    return AwsFault.REFUSED, ""


def _permission_hint(service: str, operation: str, role: str | None) -> str:
    if operation == "AssumeRole":
        return (
            "allow the node's role to call sts:AssumeRole on the target role, and add "
            "the node's role to the target role's trust policy"
        )
    return f"grant {IAM_NAMES.get(service, service)}:{operation} to {role or NODE_ROLE}"
