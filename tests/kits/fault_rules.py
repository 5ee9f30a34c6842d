"""Fault injection rules that make the fake AWS return common service errors."""

from tests.aws_server import Rule


def unauthorized(operation: str) -> Rule:
    """Return a rule that fails `operation` with EC2's error for a missing IAM permission."""
    return Rule(operation=operation, fault="error", status=403, code="UnauthorizedOperation")


def internal_error(operation: str, left: int | None = None) -> Rule:
    """Return a rule that fails `operation` with an internal server error, `left` times or indefinitely."""
    return Rule(operation=operation, fault="error", status=500, code="InternalError", left=left)


def expired(operation: str) -> Rule:
    """Return a rule that fails `operation` with the error for an expired request signature."""
    return Rule(operation=operation, fault="error", status=400, code="RequestExpired")


def rule_id(rule: object) -> str:
    """Return the pytest parameter id for a fault rule, or "" for any other value."""
    return f"{rule.operation}-{rule.fault}-{rule.code}-{rule.left}" if isinstance(rule, Rule) else ""
