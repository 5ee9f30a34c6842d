"""Converts an `AwsError` into a kit's error, check result or finding, in the same way for all AWS kits."""

from collections.abc import Iterable
from typing import Any

from agent.aws import AwsError, AwsFault
from agent.aws.errors import NETWORK_HINT
from agent.core.enums import Health
from recovery_kits.aws.account_kit import AccountError, AccountKit
from recovery_kits.contract import Check, Finding, Kit, KitError

# The error codes for a missing object that all nodes use, unlike a node's own ENI.
_SHARED_OBJECT_MISSING = frozenset(
    {"InvalidRouteTableID.NotFound", "NoSuchAddress", "NoSuchHostedZone", "TargetGroupNotFound"}
)
# The further error codes with which the account rejects a change, whichever node sends it.
_SHARED_OBSTACLES = frozenset({"Gateway.NotAttached", "InvalidAllocationID.NotFound", "RouteLimitExceeded"})


def is_account_fault(error: AwsError) -> bool:
    """Return whether a permission or an object that all nodes use has caused `error`."""
    return error.kind is AwsFault.AUTH or error.code in _SHARED_OBJECT_MISSING | _SHARED_OBSTACLES


def to_kit_error(kit: Kit[Any], action: str, error: AwsError) -> KitError:
    """Return the error for an action to raise: Unanswered if the AWS error is inconclusive, and otherwise
    KitError.
    """
    if isinstance(kit, AccountKit) and is_account_fault(error):
        return AccountError(kit.tools.tag, action, str(error))
    return (kit.unanswered if error.unanswered else kit.error)(action, str(error))


def to_check(error: AwsError, subject: str = "") -> Check:
    """Return the `quick_check` result for an AWS error: FAILED if the object does not exist, and otherwise
    UNKNOWN.

    Other errors, such as a denied Describe call, say nothing about the resource's health. `subject` is a
    prefix for the reason.
    """
    reason = f"{subject}: {error}" if subject else str(error)
    if error.kind is not AwsFault.NOT_FOUND:
        return Check.unknown(reason)
    return Check.failed(reason, everywhere=error.code in _SHARED_OBJECT_MISSING)


def combine_checks(checks: Iterable[Check]) -> Check:
    """Combine several check results into one: FAILED if any is FAILED, otherwise UNKNOWN if any is, otherwise
    OK.
    """
    unhealthy = [result for result in checks if result.health is not Health.OK]
    decisive = [result for result in unhealthy if result.health is Health.FAILED] or unhealthy
    if not decisive:
        return Check.ok()
    reassert = any(result.say_again for result in decisive)
    reasons, everywhere = (result.why for result in decisive), all(result.everywhere for result in decisive)
    return Check(decisive[0].health, "; ".join(reasons), everywhere=everywhere, say_again=reassert)


def to_finding(error: AwsError, keys: str) -> Finding:
    """Return the `validate` finding for an AWS error. `keys` names the configuration keys that the request
    used.
    """
    default_remedy = "retry when AWS responds" if error.unanswered else f"correct {keys}"
    if error.kind is AwsFault.NETWORK:
        default_remedy = NETWORK_HINT
    return Finding(
        str(error), error.step or default_remedy, certain=not error.unanswered, access=lacks_access(error)
    )


def lacks_access(error: object) -> bool:
    """Return whether `error` shows that AWS denied a request or did not respond to it."""
    return isinstance(error, AwsError) and (error.unanswered or error.kind is AwsFault.AUTH)
