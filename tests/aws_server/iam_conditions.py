"""Evaluation of the `Condition` of an IAM statement, and the condition keys of a request.

A request has only those keys that the Service Authorization Reference lists for its action and resource
type, so a policy that depends on any other key denies the call, as it would on AWS.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from moto.ec2.models import ec2_backends

Context = Mapping[str, Sequence[str]]  # The keys are in lower case, because IAM ignores their case.


def _is_like(value: str, pattern: str) -> bool:
    return re.fullmatch(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", "."), value) is not None


_OPERATORS: Mapping[str, Callable[[str, str], bool]] = {
    "StringEquals": operator.eq,
    "StringLike": _is_like,
    "ArnEquals": _is_like,
    "ArnLike": _is_like,
    "Bool": lambda value, expected: value == expected.lower(),
    "DateLessThan": lambda value, limit: datetime.fromisoformat(value) < datetime.fromisoformat(limit),
}


def is_satisfied(condition: Mapping[str, Mapping[str, Any]], context: Context) -> bool:
    """Return whether every test of a condition holds. Raise KeyError for an unsupported operator."""
    return all(
        _holds(name, context.get(key.lower(), ()), expected if isinstance(expected, list) else [expected])
        for name, tests in condition.items()
        for key, expected in tests.items()
    )


def _holds(name: str, values: Sequence[str], expected: Sequence[object]) -> bool:
    if name == "Null":
        return str(not values).lower() in expected
    qualifier, _, name = name.rpartition(":")
    compare = _OPERATORS[name.removesuffix("IfExists")]
    matches = [any(compare(value, str(option)) for option in expected) for value in values]
    if qualifier == "ForAllValues":
        return all(matches)
    return any(matches) if values else name.endswith("IfExists")


def request_context(response: Any, action: str, arn: str) -> Context:
    """Return the condition keys with which AWS authorizes a call for one of its resources."""
    keys = [("aws:CurrentTime", datetime.now(UTC).isoformat()), *_service_keys(response, action, arn)]
    context: dict[str, list[str]] = {}
    for key, value in keys:
        context.setdefault(key.lower(), []).append(value)
    return context


def _service_keys(response: Any, action: str, arn: str) -> Iterator[tuple[str, str]]:
    match action.split(":"):
        case ["ec2", name]:
            yield from _ec2_keys(response, name, arn)
        case ["dynamodb", "GetItem" | "PutItem" | "DeleteItem"]:
            item = response.body.get("Key") or response.body["Item"]
            yield from (("dynamodb:LeadingKeys", value) for value in item.get("id", {}).values())
        case ["cloudwatch", "PutMetricData"]:
            yield "cloudwatch:namespace", response._get_param("Namespace")
        case ["ses", "SendEmail"]:
            yield "ses:FromAddress", response._get_param("Source")
        case ["route53", "ChangeResourceRecordSets"]:
            for element, value in re.findall(r"<(Action|Name|Type)>([^<]*)<", response.body):
                key = {"Action": "Actions", "Name": "NormalizedRecordNames", "Type": "RecordTypes"}[element]
                yield f"{action}{key}", value.lower().rstrip(".") if element == "Name" else value


def _ec2_keys(response: Any, action: str, arn: str) -> Iterator[tuple[str, str]]:
    backend, (prefix, _, resource) = response.ec2_backend, arn.rpartition(":")
    name = resource.partition("/")[2]
    if resource.startswith("snapshot/"):  # The source of a copy is in another region.
        backend = ec2_backends[backend.account_id][arn.split(":")[3]]
    if action == "CreateTags" and (requested := response.querystring["Action"][0]) != action:
        yield "ec2:CreateAction", requested
    for key, value in backend.tags.get(name, {}).items():
        yield f"aws:ResourceTag/{key}", value
        yield f"ec2:ResourceTag/{key}", value
    if action in {"CreateTags", "DeleteTags"} or name == "*":
        yield from _request_tags(response.querystring)
    in_vpc = backend.enis[name].subnet if name in backend.enis else backend.route_tables.get(name)
    if in_vpc is not None and action != "DeleteTags":
        yield "ec2:Vpc", f"{prefix}:vpc/{in_vpc.vpc_id}"
    for address in backend.addresses:
        if address.allocation_id == name:
            yield "ec2:PublicIpAddress", address.public_ip


def _request_tags(query: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, str]]:
    for parameter, (key, *_) in query.items():
        if re.fullmatch(r"(TagSpecification\.\d+\.)?Tag\.\d+\.Key", parameter):
            yield "aws:TagKeys", key
            for value in query.get(parameter.replace("Key", "Value"), ()):
                yield f"aws:RequestTag/{key}", value
