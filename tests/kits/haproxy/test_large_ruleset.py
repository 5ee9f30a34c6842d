"""Tests the note about a host's firewall when the listing of its rules is long."""

import asyncio
from pathlib import Path

import pytest

from agent.config.toml.host_port import HostPort
from agent.process.runner import Runner
from agent.process.spool import FILE_BYTES
from recovery_kits.haproxy.forwarding import firewall
from recovery_kits.linux.ruleset import Packet
from recovery_kits.testing import tools

DROPS = (
    "table inet own {\n\tchain input {\n\t\ttype filter hook input priority filter; policy drop;\n\t}\n}\n"
)
OTHER = f'table ip other {{\n\tchain long {{\n\t\tcomment "{"x" * FILE_BYTES}"\n\t}}\n}}\n'


@pytest.mark.parametrize(
    ("limit", "problem"),
    [(2 * FILE_BYTES, "table inet own drops packets"), (FILE_BYTES, "cannot check whether the firewall")],
)
def test_first_table_of_a_long_ruleset_is_not_overlooked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, problem: str
) -> None:
    monkeypatch.setattr(firewall, "MAX_LISTING_BYTES", limit)
    (tmp_path / "ruleset").write_text(DROPS + OTHER)
    runner = Runner(tmp_path / "output")

    async def nft(*_argv: str, **_options: object) -> str:
        return await runner("cat", f"{tmp_path}/ruleset")

    packet = Packet("input", "tcp dport 80", "tcp", HostPort("10.0.0.1", 80))
    (finding,) = asyncio.run(firewall.missing_rule_findings(tools(nft), [packet]))
    assert problem in finding.problem
    assert finding.note
