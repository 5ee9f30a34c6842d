"""Patches that extend the mock's IAM enforcement to the services that only the tests use."""

import json
from collections.abc import Iterator
from typing import Any

from moto.autoscaling.responses import AutoScalingResponse
from moto.elbv2.responses import ELBV2Response
from moto.iam.access_control import IAMRequestBase
from moto.route53.responses import Route53
from moto.ses.responses import EmailResponse
from moto.sns.responses import SNSResponse
from moto.ssm.responses import SimpleSystemManagerResponse

from agent.mock.aws.server.iam import ALL, denied, enforce

__all__ = ["denied", "enforce", "patches"]

_check_signature = IAMRequestBase.check_signature


def patches() -> Iterator[tuple[type, str, object]]:
    """Yield the class, the attribute name and the replacement for each moto patch."""
    yield AutoScalingResponse, "_determine_resource", _autoscaling
    yield ELBV2Response, "_determine_resource", _elbv2
    yield Route53, "_determine_resource", _route53
    yield SNSResponse, "_determine_resource", _sns
    yield EmailResponse, "_determine_resource", _ses
    yield SimpleSystemManagerResponse, "_determine_resource", _ssm
    yield IAMRequestBase, "check_signature", _check_signature_except_route53


def _check_signature_except_route53(request: Any) -> None:
    """Check the request signature, except for Route 53, for whose GET requests moto computes a wrong
    signature.
    """
    if request._service != "route53":
        _check_signature(request)


def _autoscaling(response: Any) -> str:
    if response.querystring.get("Action", [""])[0].startswith("Describe"):
        return ALL
    group = response.autoscaling_backend.autoscaling_groups.get(response._get_param("AutoScalingGroupName"))
    return str(group.arn) if group is not None else ALL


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
