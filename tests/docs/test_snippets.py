"""Tests that the `kage` commands, TOML blocks and units in the documentation are syntactically valid."""

import re
import shlex
import subprocess
import tomllib
from argparse import ArgumentParser, _SubParsersAction
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest

from agent.cli.parser import build_parser
from agent.config.load import parse
from agent.guided.conventions import NewCluster, render_config, route_parameters
from recovery_kits.registry import kits
from tests.docs.reference import FOLDER, PAGES
from tests.docs.site import ROOT, pages
from tests.support.capabilities import needs, program

NOT_LITERAL = re.compile(r"[…|<>\[\]{}]|ACTION")  # Matches a usage pattern or a shell pipeline.
KAGE = re.compile(r"`kage ([^`]+)`|^(?:\S*\$ +)?(?:sudo )?kage (\S.*?)(?: +#.*)?$", re.MULTILINE)
PARSER = build_parser()
BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def documented_commands() -> Iterator[tuple[str, str]]:
    """Yield (page, command) for each literal `kage` command in the documentation.

    The generated reference pages are skipped, because they show usage patterns.
    """
    for page in pages():
        if page.parent == FOLDER and page.name in PAGES:
            continue
        for found in KAGE.findall(page.read_text().replace("\\\n", " ")):
            command = next(filter(None, found))
            if not NOT_LITERAL.search(command):
                yield str(page.relative_to(ROOT)), command


def parse_error(command: str) -> str:
    """Return an error if the `kage` parser rejects the command, or "" if the parser accepts it.

    A bare subcommand name is accepted even if that subcommand has required arguments.
    """
    words, parser = shlex.split(command), PARSER
    for number, word in enumerate(words):
        verbs = _subparsers(parser)
        if word not in verbs:
            break
        parser = verbs[word]
        if number == len(words) - 1:
            return ""
    try:
        PARSER.parse_args(words)
    except SystemExit as end:
        return f"{command} exits with status {end.code}" if end.code else ""
    return ""


def _subparsers(parser: ArgumentParser) -> dict[str, ArgumentParser]:
    for action in parser._actions:
        if isinstance(action, _SubParsersAction):
            return dict(action.choices)
    return {}


def test_parser_accepts_every_documented_kage_command() -> None:
    shown = sorted(set(documented_commands()))
    assert len(shown) > 50
    assert "docs/reference/alarms.md" in {page for page, _ in shown}
    assert [(page, error) for page, command in shown if (error := parse_error(command))] == []


def test_command_check_detects_invalid_kage_commands() -> None:
    assert parse_error("stauts")
    assert parse_error("in-service groupware --nodes db-02")
    assert parse_error("mirror pause mirror-dir1")
    assert parse_error("mirror pause") == ""  # A bare subcommand name needs no arguments.


def code_blocks(language: str) -> list[tuple[str, str]]:
    return [
        (str(page.relative_to(ROOT)), text)
        for page in pages()
        for kind, text in BLOCK.findall(page.read_text())
        if kind == language
    ]


@pytest.mark.parametrize(("page", "text"), code_blocks("toml"))
def test_every_documented_toml_block_parses(page: str, text: str) -> None:
    assert tomllib.loads(text), page


@needs(program("systemd-analyze"))
def test_systemd_accepts_every_documented_timer_and_its_service(tmp_path) -> None:
    units = list[str]()
    for number, (_, block) in enumerate(code_blocks("ini")):
        for name, text in re.findall(
            r"# /etc/systemd/system/(\S+)\n([^#]*)", block if "[Timer]" in block else ""
        ):
            for command in re.findall(r"^ *Exec\w+=/usr/bin/kage (.*)", text, re.MULTILINE):
                assert parse_error(command) == ""
            # The programs are not installed here.
            (unit := tmp_path / f"{number}-{name}").write_text(re.sub(r"(Exec\w+=)\S+", r"\1/bin/true", text))
            units.append(str(unit))
    assert len(units) >= 8
    result = subprocess.run(
        ["systemd-analyze", "verify", *units], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, str(tmp_path) in result.stderr) == (0, False), result.stderr


def toml_blocks(page: str) -> list[str]:
    return [text for name, text in code_blocks("toml") if name == page]


def start_order(cluster: NewCluster, hierarchy: str) -> str:
    """Add a hierarchy to the file of `kage init`, and return its stages as `kage check` prints them."""
    config = parse(render_config(cluster) + hierarchy, Path("cluster.toml"), kits())
    (spec,) = config.cluster.hierarchies
    return " -> ".join(map(", ".join, spec.stages))


@pytest.mark.parametrize("page", ["README.md", "README.ja.md"])
def test_readme_hierarchy_fits_the_quick_start_cluster(page: str) -> None:
    (example,) = toml_blocks(page)
    vip = ip_address("10.1.0.10")
    nodes = {"db-01": ip_address("10.0.3.4"), "db-02": ip_address("10.0.6.4")}
    assert start_order(NewCluster(name="shop", nodes=nodes, vip=vip), example) == "server -> address -> route"
    route = tomllib.loads(example)["hierarchy"]["app"]["resource"]["route"]
    assert route.items() >= route_parameters("shop", vip).items()  # `kage aws setup` authorizes only these.


def test_examples_for_keepalived_users_start_a_service_after_its_address() -> None:
    page = "docs/how-to/migrate-from-keepalived.md"
    tracked, service = toml_blocks(page)
    nodes = {"web-01": ip_address("192.168.1.11"), "web-02": ip_address("192.168.1.12")}
    cluster = NewCluster(
        name="web", nodes=nodes, witnesses={"third": ip_address("192.168.1.13")}, on_aws=False
    )
    assert start_order(cluster, tracked) == "address, nginx"  # A `track` resource starts nothing.
    managed = tracked.partition(service.splitlines()[0])[0] + service
    assert start_order(cluster, managed) == "address -> nginx"
    assert (page, "start order of web: address -> nginx\n") in code_blocks("text")
