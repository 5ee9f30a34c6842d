"""What a node fetches at its first boot, and again after each change of its cluster.toml."""

from __future__ import annotations

import json
import runpy
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import ClientError

from recovery_kits.mirror.parameters import MirrorParameters
from tests.machines.machine import PROJECT

PROGRAM = PROJECT / "terraform/modules/node/files/kagemusha_configure.py"


class Store:
    """Parameter Store, in which every parameter's value is its name."""

    def get_parameter(self, **wanted: object) -> dict[str, dict[str, object]]:
        return {"Parameter": {"Value": wanted["Name"]}}


def test_a_key_that_was_rotated_on_the_node_stays_and_cluster_toml_is_replaced(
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


def test_what_can_t_be_had_is_said_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """kagemusha-first-boot.service asks again; whoever asks by hand isn't kept waiting."""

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
        ("cluster.toml", refusal("ParameterNotFound"), "isn't there yet"),
        (
            "cluster.toml",
            RuntimeError("credentials are still expired"),
            "still expired",
        ),  # a clock that is wrong
    ):
        failures.append(failure)
        (tmp_path / "parameters.json").write_text(json.dumps({"region": "eu-west-1", file: f"/one/{file}"}))
        with pytest.raises(SystemExit, match=f"kagemusha-configure: /one/{file}: .*{said}"):
            runpy.run_path(str(PROGRAM), run_name="__main__")


@pytest.mark.parametrize("knows_key", [True, False])
def test_comm_path_is_left_out_only_for_a_release_without_that_key(
    monkeypatch: pytest.MonkeyPatch, knows_key: bool
) -> None:
    config = 'tls = true\ncomm_path = "replication"\nport = 1\n'
    if not knows_key:
        monkeypatch.delattr(MirrorParameters, "comm_path")
    written = runpy.run_path(str(PROGRAM))["for_installed_release"](config)
    assert written == (config if knows_key else "tls = true\nport = 1\n")
