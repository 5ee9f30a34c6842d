"""Patches that make moto evaluate IAM policies against the actual resource ARNs of a call instead of "*".

AWS authorizes every resource that a call acts on. The resource types of each action follow the Service
Authorization Reference. `condition_keys` supplies the values for the conditions of the caller's policies.
"""

import re
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from moto import settings
from moto.core.authorization import ActionAuthenticatorMixin
from moto.core.exceptions import AccessDeniedError
from moto.dynamodb.responses import DynamoHandler
from moto.ec2.responses import EC2Response
from moto.iam.access_control import IAMPolicyStatement, IAMRequestBase, PermissionResult
from moto.s3.exceptions import S3ClientError

from agent.mock.aws.server.condition_keys import request_context
from agent.mock.aws.statements import covers, is_satisfied

ALL = "*"
EC2_TYPES = {  # request parameter -> resource type
    "AllocationId": "elastic-ip",
    "InstanceId": "instance",
    "NetworkInterfaceId": "network-interface",
    "RouteTableId": "route-table",
    "TransitGatewayAttachmentId": "transit-gateway-attachment",
    "TransitGatewayRouteTableId": "transit-gateway-route-table",
    "VolumeId": "volume",
}
# Authorized on the route table only, not on the route's target.
ROUTE_CHANGES = frozenset({"CreateRoute", "DeleteRoute", "ReplaceRoute"})
TAGGED_TYPES = {"eni": "network-interface", "rtb": "route-table", "vol": "volume"}  # by ID prefix
# The type of the resource that an action creates. It has no ID yet, so it is authorized with an asterisk.
CREATED_TYPES = dict.fromkeys(("CreateSnapshot", "CreateSnapshots", "CopySnapshot"), "snapshot")
CREATED_TYPES["CreateVolume"] = "volume"
# The other Describe actions have no resource-level permissions.
READ_BY_RESOURCE = frozenset({"DescribeInstanceAttribute"})
MAX_DENIED = 1_000
denied: list[str] = []  # The first distinct calls that were denied since `enforce` was last called.
_check = IAMRequestBase.check_action_permitted
_authorize = ActionAuthenticatorMixin._authenticate_and_authorize_action
_evaluate = IAMPolicyStatement.is_action_permitted
_response: ContextVar[Any] = ContextVar("response", default=None)  # The call that is being authorized.


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield EC2Response, "_determine_resource", _ec2
    yield DynamoHandler, "_determine_resource", _dynamodb
    yield ActionAuthenticatorMixin, "_authenticate_and_authorize_action", _authorize_call
    yield IAMPolicyStatement, "is_action_permitted", _evaluate_statement
    yield IAMRequestBase, "check_action_permitted", _check_all_resources


def enforce(*, on: bool) -> None:
    """Turn enforcement of the caller's IAM policies on or off, and clear the list of denied calls."""
    settings.INITIAL_NO_AUTH_ACTION_COUNT = 0.0 if on else float("inf")
    ActionAuthenticatorMixin.request_count = 0
    denied.clear()


def _authorize_call(response: Any, request_class: type, resource: str = ALL) -> None:
    token = _response.set(response)
    try:
        _authorize(response, request_class, resource)
    finally:
        _response.reset(token)


def _evaluate_statement(statement: Any, action: str, resource: str = ALL, *trust: Any) -> PermissionResult:
    """Evaluate a statement, which has no effect unless its condition holds. Leave trust policies to moto."""
    content, response = statement._statement, _response.get()
    if response is None or "Principal" in content:
        return _evaluate(statement, action, resource, *trust)
    if not covers(content, action, resource):
        return PermissionResult.NEUTRAL
    condition = content.get("Condition")
    if condition and not is_satisfied(condition, request_context(response, action, resource)):
        return PermissionResult.NEUTRAL
    return PermissionResult.PERMITTED if content["Effect"] == "Allow" else PermissionResult.DENIED


def _check_all_resources(request: Any, resource: str) -> None:
    """Raise an access error unless the action is permitted on every ARN in the space-separated `resource`."""
    # CloudWatch requests are signed with the service name "monitoring".
    request._action = re.sub("^monitoring:", "cloudwatch:", request._action)
    try:
        for arn in resource.split():
            _check(request, arn)
        if request._action.removeprefix("ec2:") in CREATED_TYPES and _has_tags(_response.get()):
            request._action = "ec2:CreateTags"  # Tags in the request need this permission as well.
            _check(request, resource.rsplit(maxsplit=1)[-1])
    except (AccessDeniedError, S3ClientError) as error:
        call = f"{request._action} on {resource}"
        if call not in denied and len(denied) < MAX_DENIED:
            denied.append(call)
        has_other_error_format = request._service == "route53"
        if has_other_error_format and isinstance(error, AccessDeniedError):
            error.description = re.sub("</?Errors>", "", error.description or "")
        raise


def _has_tags(response: Any) -> bool:
    return any(key.startswith("TagSpecification.") for key in response.querystring)


def _ec2(response: Any) -> str:
    action = response.querystring.get("Action", [""])[0]
    if action.startswith("Describe") and action not in READ_BY_RESOURCE:
        return ALL
    types = {"RouteTableId": "route-table"} if action in ROUTE_CHANGES else EC2_TYPES
    named = [
        (types[parameter], values[0])
        for key, values in response.querystring.items()
        if (parameter := key.partition(".")[0]) in types
    ]
    named += [
        (TAGGED_TYPES[prefix], values[0])
        for key, values in response.querystring.items()
        if key.startswith("ResourceId.") and (prefix := values[0].partition("-")[0]) in TAGGED_TYPES
    ]
    if attachment := response.querystring.get("AttachmentId"):
        named += _attachment_resources(response.ec2_backend, attachment[0])
    start = f"arn:{response.partition}:ec2:{response.region}:{response.current_account}:"
    arns = [f"{start}{kind}/{name}" for kind, name in named]
    region = response.querystring.get("SourceRegion", [response.region])[0]
    arns += [
        f"arn:{response.partition}:ec2:{region}::snapshot/{values[0]}"
        for key, values in response.querystring.items()
        if key.endswith("SnapshotId") or (key.startswith("ResourceId.") and values[0].startswith("snap-"))
    ]
    if kind := CREATED_TYPES.get(action):
        arns.append(
            f"{start}volume/*"
            if kind == "volume"
            else f"arn:{response.partition}:ec2:{response.region}::snapshot/*"
        )
    return " ".join(arns) or ALL


def _attachment_resources(backend: Any, attachment: str) -> Iterator[tuple[str, str]]:
    """Yield the resource type and ID of the ENI that has this attachment, and of the ENI's instance."""
    for interface in backend.enis.values():
        if interface.attachment_id == attachment:
            yield "network-interface", interface.id
            if interface.instance:
                yield "instance", interface.instance.id


def _dynamodb(response: Any) -> str:
    table = response.body.get("TableName") if isinstance(response.body, dict) else None
    return (
        f"arn:{response.partition}:dynamodb:{response.region}:{response.current_account}:table/{table}"
        if table
        else ALL
    )
