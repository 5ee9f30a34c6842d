"""The condition keys with which IAM authorizes a request.

A request has only those keys that the Service Authorization Reference lists for its action and resource
type, so a policy that depends on any other key denies the call, as it would on AWS.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from moto.ec2.models import ec2_backends

from agent.mock.aws.statements import Context


def request_context(response: Any, action: str, arn: str) -> Context:
    """Return the condition keys with which AWS authorizes a call for one of its resources."""
    keys = [
        ("aws:CurrentTime", datetime.now(UTC).isoformat()),
        ("aws:RequestedRegion", response.region),
        ("aws:SecureTransport", "true"),  # The mock has no TLS, but the nodes would use it on AWS.
        *_service_keys(response, action, arn),
    ]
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
