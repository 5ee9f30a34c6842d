"""Tests that the fake AWS server supports CloudWatch's CBOR protocol, which the Terraform AWS provider
uses.
"""

import urllib.error
import urllib.request
from typing import Any

import cbor2
import pytest

from tests.aws_server import REGION, AwsServer


def call(server: AwsServer, operation: str, **asked: object) -> dict[str, Any]:
    request = urllib.request.Request(
        f"{server.url}/service/GraniteServiceVersion20100801/operation/{operation}",
        data=cbor2.dumps(asked),
        headers={
            "Smithy-Protocol": "rpc-v2-cbor",
            "Content-Type": "application/cbor",
            "Authorization": f"AWS4-HMAC-SHA256 Credential=AKIA/20260101/{REGION}/monitoring/aws4_request, ",
        },
    )
    with urllib.request.urlopen(request, timeout=30) as answer:
        assert answer.headers["Smithy-Protocol"] == "rpc-v2-cbor"
        found: dict[str, Any] = cbor2.loads(answer.read())
        return found


def test_cbor_requests_round_trip_alarm_and_return_errors(aws_server: AwsServer) -> None:
    alarm = {
        "AlarmName": "silent",
        "Namespace": "Kagemusha",
        "MetricName": "InService",
        "Dimensions": [{"Name": "Cluster", "Value": "shop"}],
        "ComparisonOperator": "LessThanThreshold",
        "Threshold": 1.0,
        "Period": 60,
        "EvaluationPeriods": 3,
    }
    call(aws_server, "PutMetricAlarm", **alarm)
    (found,) = call(aws_server, "DescribeAlarms", AlarmNames=["silent"])["MetricAlarms"]
    assert found | alarm == found
    with pytest.raises(urllib.error.HTTPError) as refused:
        call(aws_server, "GetDashboard", DashboardName="nobody's")
    with refused.value as response:
        assert cbor2.loads(response.read())["__type"]
