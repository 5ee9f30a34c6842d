"""Tests of `kagemusha-configure`, which fetches a node's cluster key and cluster.toml from Parameter
Store.
"""

import json
import runpy
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import ClientError

from tests.machines.machine import PROJECT

PROGRAM = PROJECT / "terraform/modules/node/files/kagemusha_configure.py"


class Store:
    """A fake Parameter Store client in which the value of every parameter is its name."""

    def get_parameter(self, **wanted: object) -> dict[str, dict[str, object]]:
        return {"Parameter": {"Value": wanted["Name"]}}


def test_configure_keeps_rotated_key_and_replaces_cluster_toml(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(boto3, "client", lambda *_, **__: Store())
    monkeypatch.setattr("sys.argv", [str(PROGRAM), str(tmp_path)])
    wanted = {"region": "ap-northeast-1", "cluster.key": "first key", "cluster.toml": "first"}
    (tmp_path / "parameters.json").write_text(json.dumps(wanted))
    runpy.run_path(str(PROGRAM), run_name="__main__")
    assert (tmp_path / "cluster.key").read_text() == "first key\n"
    (tmp_path / "cluster.key").unlink()
    (tmp_path / "cluster.key").write_text("rotated\n")
    (tmp_path / "parameters.json").write_text(json.dumps(wanted | {"cluster.toml": "second"}))
    runpy.run_path(str(PROGRAM), run_name="__main__")
    assert (tmp_path / "cluster.key").read_text() == "rotated\n"
    assert (tmp_path / "cluster.toml").read_text() == "second\n"


def test_unavailable_parameter_fails_immediately_with_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """kagemusha-first-boot.service does the retrying, so an operator who runs the program never has to
    wait.
    """

    class Closed:
        def get_parameter(self, **wanted: object) -> None:
            raise failures[-1]

    def refusal(code: str) -> ClientError:
        return ClientError({"Error": {"Code": code, "Message": "no"}}, "GetParameter")

    monkeypatch.setattr(boto3, "client", lambda *_, **__: Closed())
    monkeypatch.setattr("sys.argv", [str(PROGRAM), str(tmp_path)])
    failures: list[Exception] = []
    for file, failure, said in (
        (
            "cluster.key",
            refusal("AccessDeniedException"),
            "can be read for an hour from the instance's creation",
        ),
        ("cluster.toml", refusal("AccessDeniedException"), "may not read it, or not yet"),
        ("cluster.toml", refusal("ParameterNotFound"), "does not exist yet"),
        (
            "cluster.toml",
            RuntimeError("credentials are still expired"),
            "still expired",
        ),  # This error is caused by a wrong clock.
    ):
        failures.append(failure)
        (tmp_path / "parameters.json").write_text(json.dumps({"region": "eu-west-1", file: f"/one/{file}"}))
        with pytest.raises(SystemExit, match=f"kagemusha-configure: /one/{file}: .*{said}"):
            runpy.run_path(str(PROGRAM), run_name="__main__")
