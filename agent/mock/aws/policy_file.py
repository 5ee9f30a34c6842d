"""The user's own IAM policy: its validation, and the IDs that the mock account adopts from it."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from agent.mock.aws.statements import OPERATORS, as_list, base_operator
from agent.mock.errors import MockError

MAX_BYTES = 1 << 20
EXAMPLE = "`kage --config FILE iam-policy` prints a valid policy"
_ELEMENTS = ("Sid", "Effect", "Action", "NotAction", "Resource", "NotResource", "Condition")
_OWN_ARN = r"arn:[\w*-]+:(?:ec2|dynamodb):"


@dataclass(frozen=True)
class PolicyFile:
    """A valid policy document, and the first account, region and VPC in which it allows something."""

    text: str
    account: str | None = None
    region: str | None = None
    vpc: str | None = None
    route_tables: tuple[str, ...] = ()


def read_policy(path: Path) -> PolicyFile:
    """Read a role's policy. Raise `MockError` if it is invalid, or if the mock cannot evaluate it."""
    document = _read_json(path)
    if not isinstance(document, dict) or "Statement" not in document:
        raise MockError(f'{path}: the file is not an IAM policy, because it has no "Statement"', EXAMPLE)
    statements = as_list(document["Statement"])
    for number, statement in enumerate(statements, 1):
        if problem := _find_problem(statement):
            raise MockError(f"{path}: statement {number}: {problem}", EXAMPLE)
        _check_operators(statement.get("Condition", {}), f"{path}: statement {number}")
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
        return json.loads(content)
    except json.JSONDecodeError as error:
        raise MockError(f"{path}:{error.lineno}: the policy is not JSON: {error.msg}", EXAMPLE) from error
    except (ValueError, RecursionError) as error:
        raise MockError(f"{path}: the policy is not JSON: {error}", EXAMPLE) from error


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


def _is_time(text: str) -> bool:
    try:
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


def _first(pattern: str, text: str) -> str | None:
    found = re.search(pattern, text)
    return found[1] if found else None
