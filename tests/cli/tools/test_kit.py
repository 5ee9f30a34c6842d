"""Tests for `kage kit list` and `kage kit show`, which describe the available recovery kits and OCF
agents.
"""

import json
import tomllib

import pytest

from agent.cli.main import main
from agent.terminal import exits
from recovery_kits.registry import BUILT_IN
from tests.support.capabilities import OCF_AGENTS, needs


@needs(OCF_AGENTS)
def test_kit_list_includes_built_in_kits_and_installed_ocf_agents(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kit", "list", "--json"]) == exits.OK
    names = {each["name"] for each in json.loads(capsys.readouterr().out)}
    assert names >= {*BUILT_IN, "heartbeat:apache"}
    assert main(["kit", "list"]) == exits.OK
    text = capsys.readouterr().out
    assert all(name in text for name in names)


@pytest.mark.parametrize("kind", sorted(BUILT_IN))
def test_kit_show_prints_parameters_and_example(kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kit", "show", kind, "--json"]) == exits.OK
    report = json.loads(capsys.readouterr().out)
    resources = [
        each
        for tables in tomllib.loads(report["example"])["hierarchy"].values()
        for each in tables["resource"].values()
    ]
    known = {each["key"] for each in report["parameters"]}
    assert any(each["kit"] == kind and known & each.keys() for each in resources)


@needs(OCF_AGENTS)
def test_kit_show_prints_ocf_metadata_and_example_toml(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["kit", "show", "ocf:heartbeat:Dummy"]) == exits.OK
    text = capsys.readouterr().out
    assert "state" in text
    example = tomllib.loads(text[text.index("[hierarchy") :])["hierarchy"]["app"]["resource"]["Dummy"]
    assert example["agent"] == "heartbeat:Dummy"
    assert example["timeouts"] == {"restore": "20s", "remove": "20s", "quick_check": "20s", "recover": "40s"}


@pytest.mark.parametrize("name", ["genric", "heartbeat:none", "../..:passwd"])
def test_kit_show_rejects_unknown_name_with_hint(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kit", "show", name]) == exits.REFUSED
    assert "hint: kage kit list" in capsys.readouterr().err
