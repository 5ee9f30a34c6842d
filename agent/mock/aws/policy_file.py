"""The user's own IAM policy: its validation, and the IDs that the mock account adopts from it."""

import json
import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from agent.mock.aws.statements import OPERATORS, as_list, base_operator, covers_action
from agent.mock.errors import MockError
from recovery_kits.contract import Permission

MAX_BYTES = 1 << 20
EXAMPLE = "`kage --config FILE iam-policy` prints a valid policy"
_ELEMENTS = ("Sid", "Effect", "Action", "NotAction", "Resource", "NotResource", "Condition")
_VERSIONS = ("2012-10-17", "2008-10-17")
# The condition keys that `server.condition_keys` supplies, apart from those of the generated policy.
_GENERAL_KEYS = (
    "aws:CurrentTime",
    "aws:RequestedRegion",
    "aws:SecureTransport",
    "aws:ResourceTag",
    "ec2:ResourceTag",
    "ec2:Vpc",
)
_OWN_ARN = r"arn:[\w*-]+:(?:ec2|dynamodb):"


@dataclass(frozen=True)
class PolicyFile:
    """A valid policy document, and the first account, region and VPC in which it allows something."""

    text: str
    account: str | None = None
    region: str | None = None
    vpc: str | None = None
    route_tables: tuple[str, ...] = ()


def read_policy(path: Path, required: Collection[Permission]) -> PolicyFile:
    """Read the policy of a role that needs the permissions `required`.

    Raise `MockError` if the policy is invalid, or if the mock cannot evaluate it as IAM would.
    """
    document = _read_json(path)
    if not isinstance(document, dict) or "Statement" not in document:
        raise MockError(f'{path}: the file is not an IAM policy, because it has no "Statement"', EXAMPLE)
    if document.get("Version", _VERSIONS[0]) not in _VERSIONS:
        raise MockError(f'{path}: "Version" must be "{_VERSIONS[0]}"', EXAMPLE)
    statements = as_list(document["Statement"])
    for number, statement in enumerate(statements, 1):
        if problem := _find_problem(statement):
            raise MockError(f"{path}: statement {number}: {problem}", EXAMPLE)
        _check_operators(statement.get("Condition", {}), f"{path}: statement {number}")
        _check_keys(statement, required, f"{path}: statement {number}")
    allowed = json.dumps([statement for statement in statements if statement["Effect"] == "Allow"])
    return PolicyFile(
        json.dumps(document),
        account=_first(rf"{_OWN_ARN}[\w*-]*:(\d{{12}}):", allowed),
        region=_first(rf"{_OWN_ARN}([a-z]+(?:-[a-z]+)+-\d+):", allowed),
        vpc=_first(r':vpc/(vpc-[0-9a-f]+)"', allowed),
        route_tables=tuple(dict.fromkeys(re.findall(r':route-table/(rtb-[0-9a-f]+)"', allowed))),
    )


def _read_json(path: Path) -> object:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise MockError(f"cannot read the policy {path}: {error.strerror}", EXAMPLE) from error
    if len(content) > MAX_BYTES:
        raise MockError(f"{path}: the file is too large for an IAM policy", EXAMPLE)
    try:
        return json.loads(content, object_pairs_hook=_unique_members)
    except json.JSONDecodeError as error:
        raise MockError(f"{path}:{error.lineno}: the policy is not JSON: {error.msg}", EXAMPLE) from error
    except (ValueError, RecursionError) as error:
        raise MockError(f"{path}: cannot parse the policy: {error}", EXAMPLE) from error


def _unique_members(members: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object. Raise ValueError for a repeated name, of which only the last would apply."""
    for name, count in Counter(name for name, _ in members).items():
        if count > 1:
            raise ValueError(f"an object has {json.dumps(name)} more than once")
    return dict(members)


def _find_problem(statement: object) -> str | None:
    """Return the reason for which IAM would reject the statement, if there is one."""
    if not isinstance(statement, dict):
        return "it must be an object"
    if unknown := [name for name in statement if name not in _ELEMENTS]:
        return f'a role\'s policy has no element "{unknown[0]}"; the elements are {", ".join(_ELEMENTS)}'
    if statement.get("Effect") not in ("Allow", "Deny"):
        return '"Effect" must be "Allow" or "Deny"'
    for element, pattern, example in (
        ("Action", r"\*|[\w-]+:[\w*?]+", "ec2:ReplaceRoute"),
        ("Resource", r"\*|arn:.+", "arn:aws:ec2:*:*:route-table/*"),
    ):
        present = [name for name in (element, f"Not{element}") if name in statement]
        if len(present) != 1:
            return f'it must have either "{element}" or "Not{element}"'
        for value in as_list(statement[present[0]]):
            if not isinstance(value, str) or not re.fullmatch(pattern, value):
                return f'"{present[0]}" has {json.dumps(value)}, but needs a value such as "{example}"'
    condition = statement.get("Condition", {})
    if not isinstance(condition, dict) or not all(isinstance(tests, dict) for tests in condition.values()):
        return '"Condition" must map each operator to an object of keys and values'
    return None


def _check_operators(condition: dict[str, dict[str, Any]], where: str) -> None:
    for name, tests in condition.items():
        if base_operator(name) not in OPERATORS:
            raise MockError(
                f'{where}: the mock cannot evaluate the condition operator "{name}"',
                f"use a copy of the policy without it; the mock knows {', '.join(OPERATORS)}",
            )
        if base_operator(name) == "DateLessThan":
            for value in (value for values in tests.values() for value in as_list(values)):
                if not _is_time(str(value)):
                    remedy = "write it with a time zone, as in 2030-01-01T00:00:00Z"
                    raise MockError(f"{where}: the mock cannot read the time {value}", remedy)


def _check_keys(statement: dict[str, Any], required: Collection[Permission], where: str) -> None:
    """Refuse a statement about the nodes' calls if it depends on a value that the mock's requests lack.

    The mock would ignore such a statement, and so could allow a call that AWS denies, or the reverse.
    """
    if not any(covers_action(statement, action) for needed in required for action in needed.actions):
        return
    remedy = "use a copy of the policy without it"
    if variable := re.search(r"\$\{(?!\*\})[^}\"]*\}", json.dumps(statement)):
        raise MockError(f"{where}: the mock cannot evaluate the variable {variable[0]}", remedy)
    generated = (key for needed in required for tests in needed.conditions.values() for key in tests)
    known = {key.partition("/")[0] for key in (*_GENERAL_KEYS, *generated)}
    for key in (key for tests in statement.get("Condition", {}).values() for key in tests):
        if key.partition("/")[0].lower() not in map(str.lower, known):
            raise MockError(
                f"{where}: the mock cannot evaluate the condition key {json.dumps(key)}",
                f"{remedy}; the mock knows {', '.join(sorted(known))}",
            )


def _is_time(text: str) -> bool:
    try:
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


def _first(pattern: str, text: str) -> str | None:
    found = re.search(pattern, text)
    return found[1] if found else None
