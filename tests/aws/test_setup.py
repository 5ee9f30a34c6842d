"""Tests that the agent's faster model loader yields the same service models and endpoints as botocore's
loader.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import get_args

import botocore
import pytest
from botocore.loaders import JSONFileLoader
from botocore.regions import EndpointResolver
from botocore.session import Session

from agent.aws.setup import ModelFileLoader, new_session
from recovery_kits.contract import Service

DATA = Path(botocore.__file__).parent / "data"


@pytest.mark.parametrize("name", ["ec2/2016-11-15/service-2", "partitions", "endpoints", "no-such-file"])
def test_model_file_loader_matches_botocore_loader(name: str) -> None:
    path = str(DATA / name)
    assert ModelFileLoader().load_file(path) == JSONFileLoader().load_file(path)


def test_ec2_model_matches_botocore_except_for_documentation() -> None:
    ours, full = (
        each.get_component("data_loader").load_service_model("ec2", "service-2")
        for each in (new_session(), Session())
    )
    assert _without_documentation(ours) == _without_documentation(full)
    assert "documentation" not in ours["shapes"]["Route"]["members"]["State"]


def _without_documentation(model: object) -> object:
    if not isinstance(model, Mapping):
        return model
    return {key: _without_documentation(each) for key, each in model.items() if key != "documentation"}


def test_endpoints_of_each_service_match_botocore() -> None:
    ours, full = (_endpoints(session) for session in (new_session(), Session()))
    services = [full[1].get_service_model(each).endpoint_prefix for each in get_args(Service)]
    for name in services:
        for region in ("ap-northeast-1", "us-east-1", "eu-central-2", "cn-north-1", "us-gov-west-1"):
            found = full[0].construct_endpoint(name, region)
            assert found is not None
            assert ours[0].construct_endpoint(name, region) == found


def _endpoints(session: Session) -> tuple[EndpointResolver, Session]:
    return EndpointResolver(session.get_component("data_loader").load_data("endpoints")), session
