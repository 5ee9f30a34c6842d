"""Tests for `kage import-lifekeeper`, which translates `lcdstatus` output into a configuration that lacks
only the marked values.
"""

import io
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.cli.main import main
from agent.cli.setup.import_lifekeeper import FILL_IN, MAX_INPUT_BYTES, find_warnings, translate
from agent.cli.setup.lcdstatus import LcdstatusParseError, read
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.model import Config
from agent.core.ids import NodeId, Tag
from recovery_kits.registry import kits

# These samples follow the layout in LifeKeeper's documentation and use the names of the reference cluster.
SHORT = """\
BACKUP   TAG                  ID              STATE     PRIO  PRIMARY
db-02    ec2-10.1.0.10        ec2-10.1.0.10   ISP          1  db-01
db-02     ip-10.1.0.10        IP-10.1.0.10    ISP          1  db-01
db-02      groupware          cyss            ISP          1  db-01
db-02       /mnt/DIR1         /mnt/DIR1       ISP          1  db-01
db-02        datarep-DIR1     0f3c            ISP          1  db-01

MACHINE  NETWORK ADDRESSES/DEVICE         STATE     PRIO
db-02    TCP     10.0.3.4/10.0.6.4        ALIVE        1
db-02    TCP     10.0.12.4/10.0.14.4      ALIVE        2
db-02    TTY     /dev/ttyS0               ALIVE       --
"""
DETAILED = """\
Resource Hierarchy Information

ROOT OF RESOURCE HIERARCHY
app: id=APP app=gen type=app state=ISP
        initialize=AUTORES_ISP
        info=more
        Depends on resources: ip-10.1.0.10 /data
        Local priority = 10
        SHARED equivalency with resource app on machine db-02, priority = 1
        SHARED equivalency with resource app on machine db-03, priority = 20
ip-10.1.0.10: id=IP-10.1.0.10 app=comm type=ip state=ISP
        info=db-01 eth1 10.1.0.10 fffffc00
        These resources are dependent: app
        Local priority = 10
/data: id=/data app=gen type=filesys state=ISP
        These resources are dependent: app
        Local priority = 10

Communication Status Information

The following LifeKeeper machines are known:
        machine=db-01 state=ALIVE
        machine=db-02 state=ALIVE
        machine=db-03 state=ALIVE
The following LifeKeeper network connections exist:
        to machine=db-02 type=TCP addresses=10.0.3.4/10.0.6.4 state="ALIVE" priority=1 #comm_downs=0
        to machine=db-03 type=TCP addresses=10.0.3.4/10.0.9.4 state="ALIVE" priority=1 #comm_downs=0

The shutdown strategy is set to: do_not_switchover.
"""


def placeholder_keys(text: str) -> list[str]:
    """Return the keys whose values must be filled in. Fail the test if the configuration has any other
    problem.
    """
    marked = [number for number, line in enumerate(text.splitlines(), 1) if FILL_IN in line]
    try:
        parse(text, Path("cluster.toml"), kits())
    except ConfigError as error:
        problems = error.problems
    else:
        problems = ()
    assert [each.line for each in problems] == marked, text
    return [each.key for each in problems]


def fill_in_and_parse(text: str, *values: str) -> Config:
    """Replace the placeholders in `text` with `values`, in order, and return the parsed configuration."""
    head, *rest = text.split(FILL_IN)
    assert len(rest) == len(values), text
    written = [f'"{value}"  # {part}' for value, part in zip(values, rest, strict=True)]
    return parse("".join([head, *written]), Path("cluster.toml"), kits())


def test_short_format_translates_hierarchy_and_comm_paths() -> None:
    text = translate(read(SHORT))
    assert "# Omitted: the comm path via /dev/ttyS0 to db-02" in text
    placeholder_keys(text)
    addresses = ("eth0", "10.1.0.10/32", "eth0")
    config = fill_in_and_parse(text, *addresses, "/opt/restore", "/opt/remove", "/dev/sdb", "/dev/sdc")
    [hierarchy] = config.cluster.hierarchies
    assert hierarchy.nodes == ("db-01", "db-02")
    kinds = [(config.resources[each.tag].kit, len(each.depends_on)) for each in hierarchy.resources]
    assert kinds == [("mirror", 0), ("filesystem", 1), ("generic", 1), ("ip", 1), ("route", 1)]
    assert config.resources[Tag("mnt-DIR1")].parameters[NodeId("db-01")].device == "/dev/md/datarep-DIR1"
    assert [path.addresses[NodeId("db-02")].compressed for path in config.paths] == ["10.0.6.4", "10.0.14.4"]


def test_detailed_format_translates_types_priorities_and_shutdown_strategy() -> None:
    text = translate(read(DETAILED))
    assert [key.rpartition(".")[2] for key in placeholder_keys(text)] == [
        "restore",
        "remove",
        "device",
        "device",
    ]
    config = fill_in_and_parse(text, "/opt/restore", "/opt/remove", "eth0", "/dev/sdb")
    [hierarchy] = config.cluster.hierarchies
    assert hierarchy.nodes == ("db-02", "db-01", "db-03")
    assert hierarchy.on_shutdown.value == "stop"
    assert config.resources[Tag("ip-10.1.0.10")].parameters[NodeId("db-01")].announce
    assert "announce" not in translate(read(SHORT)), "an EC2 resource routes that address"
    assert {str(each): setup.kit for each, setup in config.resources.items()} == {
        "app": "generic",
        "ip-10.1.0.10": "ip",
        "data": "filesystem",
    }
    [path] = config.paths
    assert {node: str(address) for node, address in path.addresses.items()} == {
        "db-01": "10.0.3.4",
        "db-02": "10.0.6.4",
        "db-03": "10.0.9.4",
    }


@dataclass(frozen=True)
class Tree:
    """A generated LifeKeeper resource and the resources that it depends on."""

    kind: int
    below: Sequence[Tree]


trees = st.recursive(
    st.builds(Tree, st.integers(0, 7), st.just(())),
    lambda inner: st.builds(Tree, st.integers(0, 7), st.lists(inner, max_size=3)),
    max_leaves=8,
)


def lcdstatus_output(roots: Sequence[Tree], width: int, *, primary: bool) -> str:
    """Return the output of `lcdstatus -e` on db-01 for these resource trees."""
    lines, number = ["BACKUP   TAG   ID   STATE   PRIO  PRIMARY"], iter(range(1, 250))

    def show(tree: Tree, depth: int) -> None:
        at = next(number)
        tag, name = [
            (f"ip-10.1.0.{at}", f"IP-10.1.0.{at}"),
            (f"/mnt/{at}", f"/mnt/{at}"),
            (f"datarep-{at}", f"{at}…-1"),
            (f"device{at}", f"000...{at}-1"),
            (f"ec2-{at}", f"ec2-{at}"),
            (f"アプリ{at}", f"id with spaces {at}"),
            (f"app+{at}", "same"),
            (f"app-{at}", f'"quoted"\\{at}'),
        ][tree.kind]
        first, owner = ("db-02", "db-01") if primary else ("------", "db-02")
        lines.append(
            f"{first:8} {' ' * depth * width}{tag:20} {name:20} ISP    {1 if primary else 10}  {owner}"
        )
        for each in tree.below:
            show(each, depth + 1)

    for root in roots:
        show(root, 0)
    return "\n".join([*lines, "", "db-02    TCP     10.0.3.4/10.0.6.4        ALIVE        1"])


@pytest.mark.slow
@settings(max_examples=100)
@given(st.lists(trees, min_size=1, max_size=3), st.integers(1, 4), st.booleans())
def test_any_resource_tree_translates_with_only_placeholders_missing(
    roots: Sequence[Tree], width: int, primary: bool
) -> None:
    printed = read(lcdstatus_output(roots, width, primary=primary), "" if primary else "db-01")
    assert printed.hosts == ["db-01", "db-02"]
    text = translate(printed)
    placeholder_keys(text)
    order = '"db-01", "db-02"' if primary else '"db-02", "db-01"'
    assert text.count(f"nodes = [{order}]") == text.count("\nnodes = ")


def test_output_without_local_host_name_requires_node_option() -> None:
    text = (
        SHORT.replace("db-02    ", "------   ")
        .replace("db-01\n", "db-02\n")
        .replace("------   TCP", "db-02   TCP")
    )
    with pytest.raises(LcdstatusParseError, match="--node NODE"):
        read(text)
    assert read(text, "db-01").hosts[0] == "db-01"


lcdstatus_tokens = st.sampled_from(
    [
        *SHORT.split(),
        *DETAILED.split(),
        "|—-",
        "\n",
        "\n",
        "\n",
        "  ",
        "\t",
        "\x1b[2J",
        "\x00",
        "é",
        "::",
        "----",
    ]
)


@settings(max_examples=300)
@given(st.lists(lcdstatus_tokens, max_size=60))
def test_arbitrary_input_is_translated_or_raises_parse_error(found: Sequence[str]) -> None:
    text = " ".join(found)
    try:
        translated = translate(read(text))
    except LcdstatusParseError:
        return
    assert "\x1b" not in translated


def test_import_reads_file_or_stdin_and_rejects_other_formats(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "status").write_text(SHORT)
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 0
    from_file = capsys.readouterr().out
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(SHORT.encode())))
    assert main(["import-lifekeeper"]) == 0
    assert capsys.readouterr().out == from_file
    (tmp_path / "status").write_text("cluster: {}\n")
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 2
    assert "Provide the complete output of `lcdstatus` or `lcdstatus -e`" in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_import_accepts_windows_encodings_and_line_endings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], encoding: str
) -> None:
    (tmp_path / "status").write_bytes(SHORT.replace("\n", "\r\n").encode(encoding))
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 0
    assert capsys.readouterr().out == translate(read(SHORT))


def test_complete_output_causes_no_warning_unless_it_has_a_filesystem() -> None:
    assert find_warnings(read(DETAILED.replace("type=filesys", "type=app"))) == []
    (warning,) = find_warnings(read(DETAILED))
    assert "the mount options of /data were not imported" in warning


def test_short_format_warns_of_its_guessed_kits() -> None:
    warning, _mount_options = find_warnings(read(SHORT))
    assert "each `kit` is guessed" in warning
    assert translate(read(SHORT)).count("# The kit is guessed") == 5


def imported(text: str) -> dict[str, dict[str, Any]]:
    """Return the resource tables of the only hierarchy that the output `text` is translated into."""
    result = translate(read(text))
    placeholder_keys(result)
    (hierarchy,) = tomllib.loads(result)["hierarchy"].values()
    return dict(hierarchy["resource"])


@pytest.mark.parametrize(
    ("info", "address"),
    [
        ("db-01 eth1 10.1.0.10 fffffc00", "10.1.0.10/22"),
        ("db-01 eth1 10.1.0.10 FFFFFFFF", "10.1.0.10/32"),
        ("db-01\x02eth1\x0210.1.0.10\x02255.255.255.0\x02none", "10.1.0.10/24"),
        ("db-01 eth1 10.1.0.10 22", "10.1.0.10/22"),
        ("db-01 eth1 10.1.0.10 ff00ff00", ""),
        ("db-01 eth1 10.1.0.10 000003ff", ""),
        ("db-01 eth1 10.1.0.10 00000000", ""),
        ("db-01 eth1 10.1.0.10 fffffc", ""),
        ("db-01 eth1 10.1.0.11 fffffc00", ""),
        ("db-01 eth1 10.1.0.10", ""),
        ("", ""),
    ],
)
def test_address_has_its_netmask_or_must_be_filled_in(info: str, address: str) -> None:
    text = DETAILED.replace("db-01 eth1 10.1.0.10 fffffc00", info)
    assert imported(text)["ip-10.1.0.10"]["address"] == address


@given(st.ip_addresses(network="fd00::/8"), st.integers(1, 128))
@settings(max_examples=20)
def test_ipv6_address_keeps_its_prefix_length(address: IPv6Address, length: int) -> None:
    text = DETAILED.replace("IP-10.1.0.10", f"IP-{address}")
    text = text.replace("10.1.0.10 fffffc00", f"{address.exploded} {length}")
    assert f'address = "{address}/{length}"' in translate(read(text))


def test_values_that_the_short_format_lacks_must_be_filled_in() -> None:
    resources = imported(SHORT.replace("cyss  ", "cy...s").replace("/mnt/DIR1       ISP", "/mnt/…1 ISP"))
    assert resources["ip-10.1.0.10"]["address"] == resources["ec2-10.1.0.10"]["device"] == ""
    assert resources["mnt-DIR1"]["mount_point"] == ""
    assert resources["groupware"]["id"] == imported(SHORT.replace("cyss", "    "))["groupware"]["id"] == ""


def test_route_above_several_addresses_gets_none_of_them() -> None:
    assert imported(SHORT)["ec2-10.1.0.10"]["destination"] == "10.1.0.10/32"
    text = SHORT.replace("\n\n", "\ndb-02     ip-10.1.0.11  IP-10.1.0.11  ISP  1  db-01\n\n")
    assert imported(text)["ec2-10.1.0.10"]["destination"] == ""


def test_only_a_disk_is_omitted_and_its_dependencies_remain() -> None:
    assert "diskmonitor" in imported(SHORT.replace("groupware", "diskmonitor"))
    assert imported(SHORT.replace("groupware", "device2126"))["ip-10.1.0.10"]["depends_on"] == ["mnt-DIR1"]


def test_settings_of_a_kit_appear_as_a_comment() -> None:
    assert "# LifeKeeper's settings on db-01: db-01 eth1 10.1.0.10 fffffc00\n" in translate(read(DETAILED))


SECOND_PATH = "to machine=db-02 type=TCP addresses=10.0.12.4/10.0.14.4"


@pytest.mark.parametrize(
    "text",
    [
        SHORT.replace("ALIVE        1", "ALIVE        3"),
        DETAILED.replace("priority=1", "priority=3") + f'{SECOND_PATH} state="ALIVE" priority=2',
        DETAILED.replace("priority=1", "priority=3") + f'{SECOND_PATH}\nstate="ALIVE" priority=2',
    ],
    ids=["short", "detailed", "two lines"],
)
def test_comm_paths_keep_the_order_of_their_priorities(text: str) -> None:
    paths = tomllib.loads(translate(read(text)))["comm_path"].values()
    assert {path["priority"]: path["db-01"] for path in paths} == {1: "10.0.12.4", 2: "10.0.3.4"}


@pytest.mark.parametrize(
    ("strategy", "value"), [("Switchover", None), ("do not switchover", "stop"), ("other", None)]
)
def test_only_a_known_shutdown_strategy_is_imported(strategy: str, value: str | None) -> None:
    result = translate(read(DETAILED.replace("do_not_switchover", strategy)))
    assert tomllib.loads(result)["hierarchy"]["app"].get("on_shutdown") == value
    assert ("shows no shutdown strategy" in result) == (strategy == "other")


@pytest.mark.parametrize(
    ("old", "new"),
    [("on machine", "on\xa0machine"), ("resource app on machine db-02", '"app" on "db-02"'), (" ", "\u3000")],
)
def test_other_spelling_gives_same_configuration(old: str, new: str) -> None:
    assert translate(read(DETAILED.replace(old, new))) == translate(read(DETAILED))


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (SHORT.replace("BACKUP", "LOCAL ").replace("db-02 ", "db-01 ", 5), "cannot fail over to db-02"),
        (SHORT + "db-03    TCP     10.0.3.4/10.0.9.4  ALIVE  1\n", "cannot fail over to db-03"),
        (SHORT.replace("cyss            ISP", "cyss            NEW"), "line 4 is not recognized"),
        (SHORT.replace("cyss", "c" * 2_000), "line 4 is not recognized"),
        (SHORT.replace("cyss", "\N{REPLACEMENT CHARACTER}"), "line 4 is not UTF-8"),
        (SHORT + "db-02    groupware  other  ISP  1  db-01\n", "gives groupware the ID other"),
        (SHORT.replace("0f3c            ISP          1  db-01", "0f3c  ISP  9  db-02"), "another order"),
        (DETAILED.replace("db-03, priority", "db-03 at rank"), "line 10 is not recognized"),
        (DETAILED.replace("10 /data", "10 /data " + "/data " * 300 + "/logs"), "app depends on /logs"),
        (DETAILED.replace("AUTORES_ISP", "INIT_OSU"), "line 5 is not recognized"),
        (DETAILED.replace("Local priority = 10", "", 1), "no priority of app on db-01"),
        (DETAILED + SECOND_PATH, "Check each `priority`"),
        (SHORT.replace("IP-10.1.0.10", "other"), "may manage an Elastic IP"),
    ],
    ids=lambda value: value if len(value) < 40 else "",
)
def test_anything_not_imported_is_reported_on_stderr_and_in_result(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, warning: str
) -> None:
    (tmp_path / "status").write_text(text)
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 0
    printed = capsys.readouterr()
    assert warning in printed.err
    assert any(line.startswith("# Warning: ") and warning in line for line in printed.out.splitlines())
    placeholder_keys(printed.out)


def test_lines_of_unrecognized_resource_do_not_change_previous_resource() -> None:
    status = read(DETAILED.replace("type=ip state=ISP", "type=ip state=NEW").replace("= 10\n/", "= 99\n/"))
    assert status.resources["app"].priorities["db-01"] == 10


def test_oversized_input_is_rejected_instead_of_truncated(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "status").write_text(SHORT.ljust(MAX_INPUT_BYTES + 1))
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 2
    printed = capsys.readouterr()
    assert "exceeds the limit of 4 MiB" in printed.err
    assert not printed.out


def test_result_is_utf8_in_ascii_locale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "status").write_bytes(SHORT.replace("/mnt/DIR1", "/共有").encode())
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding="ascii"))
    assert main(["import-lifekeeper", str(tmp_path / "status")]) == 0
    assert 'mount_point = "/共有"' in written.getvalue().decode()


def test_mirrors_whose_long_tags_begin_alike_get_their_own_devices() -> None:
    rows = "".join(
        f"db-02  /{disk}  /{disk}  ISP  1  db-01\ndb-02   datarep-{'long' * 8}-{disk}  0f3c  ISP  1  db-01\n"
        for disk in "ab"
    )
    hierarchies = tomllib.loads(translate(read(rows + SHORT)))["hierarchy"]
    devices = {hierarchies[disk]["resource"][disk]["device"] for disk in "ab"}
    assert [len(device.removeprefix("/dev/md/")) for device in devices] == [32, 32]
