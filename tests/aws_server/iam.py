"""Patches that make moto evaluate IAM policies against the actual resource ARNs of a call instead of "*".

AWS authorizes every resource that a call acts on. The resource types of each action follow the Service
Authorization Reference. `iam_conditions` evaluates the conditions of the caller's policies.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from moto import settings
from moto.autoscaling.responses import AutoScalingResponse
from moto.core.authorization import ActionAuthenticatorMixin
from moto.core.exceptions import AccessDeniedError
from moto.dynamodb.responses import DynamoHandler
from moto.ec2.responses import EC2Response
from moto.elbv2.responses import ELBV2Response
from moto.iam.access_control import IAMPolicyStatement, IAMRequestBase, PermissionResult
from moto.route53.responses import Route53
from moto.s3.exceptions import S3ClientError
from moto.ses.responses import EmailResponse
from moto.sns.responses import SNSResponse
from moto.ssm.responses import SimpleSystemManagerResponse

from tests.aws_server.iam_conditions import is_satisfied, request_context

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
denied: list[str] = []  # The calls that were denied since `enforce` was last called.
_check = IAMRequestBase.check_action_permitted
_check_signature = IAMRequestBase.check_signature
_authorize = ActionAuthenticatorMixin._authenticate_and_authorize_action
_evaluate = IAMPolicyStatement.is_action_permitted
_response: ContextVar[Any] = ContextVar("response", default=None)  # The call that is being authorized.


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield EC2Response, "_determine_resource", _ec2
    yield AutoScalingResponse, "_determine_resource", _autoscaling
    yield DynamoHandler, "_determine_resource", _dynamodb
    yield ELBV2Response, "_determine_resource", _elbv2
    yield Route53, "_determine_resource", _route53
    yield SNSResponse, "_determine_resource", _sns
    yield EmailResponse, "_determine_resource", _ses
    yield SimpleSystemManagerResponse, "_determine_resource", _ssm
    yield ActionAuthenticatorMixin, "_authenticate_and_authorize_action", _authorize_call
    yield IAMPolicyStatement, "is_action_permitted", _evaluate_with_condition
    yield IAMRequestBase, "check_action_permitted", _check_all_resources
    yield IAMRequestBase, "check_signature", _check_signature_except_route53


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


def _evaluate_with_condition(
    statement: Any, action: str, resource: str = ALL, *trust: Any
) -> PermissionResult:
    """Evaluate a statement, which has no effect unless its condition holds. Leave trust policies to moto."""
    content, response = dict(statement._statement), _response.get()
    condition = content.pop("Condition", None)
    if isinstance(patterns := content.get("Resource"), list):  # moto reads a pattern as a regular expression.
        content["Resource"] = [pattern.replace("${*}", r"\x2a") for pattern in patterns]
    if not condition or response is None or "Principal" in content:
        return _evaluate(statement, action, resource, *trust)
    result = _evaluate(IAMPolicyStatement(content), action, resource)
    if result is PermissionResult.NEUTRAL or is_satisfied(
        condition, request_context(response, action, resource)
    ):
        return result
    return PermissionResult.NEUTRAL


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
        denied.append(f"{request._action} on {resource}")
        has_other_error_format = request._service == "route53"
        if has_other_error_format and isinstance(error, AccessDeniedError):
            error.description = re.sub("</?Errors>", "", error.description or "")
        raise


def _has_tags(response: Any) -> bool:
    return any(key.startswith("TagSpecification.") for key in response.querystring)


def _check_signature_except_route53(request: Any) -> None:
    """Check the request signature, except for Route 53, for whose GET requests moto computes a wrong
    signature.
    """
    if request._service != "route53":
        _check_signature(request)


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
    start = f"arn:aws:ec2:{response.region}:{response.current_account}:"
    arns = [f"{start}{kind}/{name}" for kind, name in named]
    region = response.querystring.get("SourceRegion", [response.region])[0]
    arns += [
        f"arn:aws:ec2:{region}::snapshot/{values[0]}"
        for key, values in response.querystring.items()
        if key.endswith("SnapshotId") or (key.startswith("ResourceId.") and values[0].startswith("snap-"))
    ]
    if kind := CREATED_TYPES.get(action):
        arns.append(f"{start}volume/*" if kind == "volume" else f"arn:aws:ec2:{response.region}::snapshot/*")
    return " ".join(arns) or ALL


def _attachment_resources(backend: Any, attachment: str) -> Iterator[tuple[str, str]]:
    """Yield the resource type and ID of the ENI that has this attachment, and of the ENI's instance."""
    for interface in backend.enis.values():
        if interface.attachment_id == attachment:
            yield "network-interface", interface.id
            if interface.instance:
                yield "instance", interface.instance.id


def _autoscaling(response: Any) -> str:
    if response.querystring.get("Action", [""])[0].startswith("Describe"):
        return ALL
    group = response.autoscaling_backend.autoscaling_groups.get(response._get_param("AutoScalingGroupName"))
    return str(group.arn) if group is not None else ALL


def _dynamodb(response: Any) -> str:
    table = response.body.get("TableName") if isinstance(response.body, dict) else None
    return f"arn:aws:dynamodb:{response.region}:{response.current_account}:table/{table}" if table else ALL


def _elbv2(response: Any) -> str:
    action = response.querystring.get("Action", [""])[0]
    groups = response.querystring.get("TargetGroupArn")
    return groups[0] if groups and not action.startswith("Describe") else ALL


def _route53(response: Any) -> str:
    kind, _, rest = response.path.removeprefix("/2013-04-01/").partition("/")
    name = rest.partition("/")[0]
    return f"arn:aws:route53:::{kind}/{name}" if kind in {"hostedzone", "change"} and name else ALL


def _sns(response: Any) -> str:
    topic: str = response.querystring.get("TopicArn", [ALL])[0]
    return topic


def _ses(response: Any) -> str:
    source = response.querystring.get("Source")
    identity = f"arn:aws:ses:{response.region}:{response.current_account}:identity/"
    return f"{identity}{source[0]}" if source else ALL


def _ssm(response: Any) -> str:
    name = json.loads(response.body or "{}").get("Name", "")
    start = f"arn:aws:ssm:{response.region}:{response.current_account}:parameter"
    return f"{start}{name}" if name.startswith("/") else ALL
