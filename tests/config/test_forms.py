"""Tests for the forms that edit a draft of the configuration."""

import difflib
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import getitem
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import pytest
from msgspec import Meta

from agent.config.forms import NEW, Form, FormRequest
from agent.config.load import parse
from agent.config.toml.editor import ConfigEditError
from agent.config.toml.positions import find_lines
from recovery_kits.contract import Kit
from recovery_kits.registry import kits

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
TEXT = """# The head of the file.
[cluster]
name = "forms"   # A trailing comment.
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"

# The networks.
[comm_path.one]
priority = 1
a = "10.0.0.1"   # The first node.
b = "10.0.0.2"

[hierarchy.app]
nodes = ["a", "b"]   # By priority.

# The address.
[hierarchy.app.resource.vip]
kit = "ip"
depends_on = [
    "web",   # The server.
]
address = "10.1.0.10/32"
device = 'eth0'   # A literal string.

[hierarchy.app.resource.web]
kit = "generic"
depends_on = ["db"]
# A comment between keys.
id = "web"
info = "s3cret-token"
restore = "/bin/true"
remove = "/bin/true"
limits = { restore = "60s", remove = "30s" }

[hierarchy.app.resource.db]
kit = "ocf"
agent = "heartbeat:pgsql"
parameters = { port = 5432, user = "postgres" }
node.b.check_level = 10

[notify.script]
kind = "script"
command = ["/bin/true"]
# The end of the file.
"""
APP = ["hierarchy", "app"]
VIP, WEB, DB, ADDED = ([*APP, "resource", tag] for tag in ("vip", "web", "db", NEW))
SCRIPTS = {"kit": "generic", "restore": "/bin/true", "remove": "/bin/true"}
PIECES = (
    '"',
    "'",
    '"""',
    "\\",
    "\n",
    "\r\n",
    "\t",
    "# x",
    "<b>",
    "\n[cluster]\nname = 1",
    "`",
    "設定",
    "a",
    "1",
)


@dataclass(frozen=True, kw_only=True)
class OurParameters:
    ratio: float = 0.5
    ports: tuple[int, ...] = ()
    level: Literal[1, 2] = 1
    labels: Mapping[str, int] = field(default_factory=dict)
    service: Annotated[str, Meta(description="The service.", extra={"suggest": "unit"})]


class OurKit(Kit):
    kind, summary, Parameters = "ours", "A third party's kit.", OurParameters


KITS = {**kits(), "ours": OurKit}
ACTIVE = parse(TEXT, Path("cluster.toml"), KITS)


def fields(table, text=TEXT, **request):
    return {found.key: found for found in Form(FormRequest(text, table, **request), KITS).fields()}


def submit(table, values=None, text=TEXT, **request):
    return Form(FormRequest(text, table, values or {}, **request), KITS).submit(ACTIVE)


def table_in(text, table):
    return reduce(getitem, table, tomllib.loads(text))


def random_edit(random, document, number):
    """Make an edit in `document`. Return the equivalent request, and the key paths that it changes."""
    resources = document["hierarchy"]["app"]["resource"]
    words = "".join(random.choices(PIECES, k=random.randint(1, 5)))
    tag = random.choice([tag for tag, table in resources.items() if table["kit"] == "generic"])
    table, where = resources[tag], (*APP, "resource", tag)
    match random.randrange(7):
        case 0:
            name = random.choice(["r", "r."]) + str(number)
            resources[name] = {**SCRIPTS, "id": name, "info": words, "depends_on": [tag]}
            return {"table": ADDED, "values": {NEW: name, **resources[name]}}, [(*APP, "resource", name)]
        case 1 if not any(tag in other.get("depends_on", ()) for other in resources.values()):
            del resources[tag]
            return {"table": list(where), "delete": True}, [where]
        case 2 if "info" in table:
            del table["info"]
            return {"table": list(where), "values": {"info": ""}}, [(*where, "info")]
        case 3:
            key = "limits" if "limits" in table else "timeouts"
            table.setdefault(key, {})["recover"] = f"{number + 1}s"
            return {"table": list(where), "values": {f"{key}.recover": f"{number + 1}s"}}, [(*where, key)]
        case 4:
            table.setdefault("node", {}).setdefault("b", {})["info"] = words
            return {"table": list(where), "values": {"node.b.info": words}}, [(*where, "node")]
        case 5:
            name, addresses = f"p{number}", {"a": f"10.9.{number}.1", "b": f"10.9.{number}.2"}
            document["comm_path"][name] = {**addresses, "priority": number + 2}
            values = {NEW: name, "priority": str(number + 2), **addresses}
            return {"table": ["comm_path", NEW], "values": values}, [("comm_path", name)]
    table["info"] = words
    return {"table": list(where), "values": {"info": words}}, [(*where, "info")]


def other_lines(text, paths):
    """Return the lines of a text that are not blank and hold no key at or below one of `paths`."""
    own = {line for key, line in find_lines(text).items() if any(key[: len(path)] == path for path in paths)}
    return [line for number, line in enumerate(text.split("\n"), 1) if number not in own and line.strip()]


@pytest.mark.parametrize("seed", range(20))
def test_seeded_edits_change_only_their_own_lines(seed):
    random = Random(seed)
    text = TEXT.replace("\n", "\r\n") if seed % 4 == 3 else TEXT
    document = tomllib.loads(text)
    for number in range(10):
        request, paths = random_edit(random, document, number)
        draft = submit(text=text, **request)
        assert (draft.errors, draft.problems) == ({}, [])
        assert tomllib.loads(draft.text) == document
        assert other_lines(draft.text, paths) == other_lines(text, paths)
        text = draft.text


@pytest.mark.parametrize(
    "example", sorted(ROOT.glob("examples/*/cluster.toml")), ids=lambda path: path.parent.name
)
def test_unchanged_form_leaves_the_text_of_every_example_unchanged(example):
    text = example.read_text()
    outline = submit([], text=text).outline
    tables = [["comm_path", name] for name in outline.comm_path]
    for name, hierarchy in outline.hierarchy.items():
        tables += [["hierarchy", name], *(["hierarchy", name, "resource", tag] for tag in hierarchy.resource)]
    for table in tables:
        draft = submit(table, {key: found.value for key, found in fields(table, text).items()}, text)
        assert (draft.errors, draft.text) == ({}, text), table


def test_every_kit_has_a_form_that_reports_each_missing_value_at_its_field():
    for kind in KITS:
        found = fields(ADDED, values={"kit": kind})
        main = [key for key, item in found.items() if not item.section]
        assert list(found)[: len(main)] == main
        required = {key for key in main if found[key].required} - {NEW, "kit"}
        assert set(submit(ADDED, {NEW: "new", "kit": kind}).errors) >= required, kind
    suggested = {("mirror", "node.b.disk"): "disk", ("ip", "device"): "device", ("systemd", "unit"): "unit"}
    assert {
        (kind, key): fields(ADDED, values={"kit": kind})[key].suggest for kind, key in suggested
    } == suggested


def test_third_party_kit_gets_typed_fields_and_values():
    found = fields(ADDED, values={"kit": "ours"})
    assert list(found)[:4] == ["kit", NEW, "service", "depends_on"]
    assert (found["service"].suggest, found["service"].help) == ("unit", "The service.")
    assert (found["level"].choices, found["ports"].value, found["ratio"].default) == (["1", "2"], [], "0.5")
    entries = {"service": "7", "ratio": "0.25", "ports": ["80", "443"], "level": "2", "labels": ["a b=1"]}
    draft = submit(ADDED, {NEW: "new", "kit": "ours", "failover": "false", **entries})
    assert table_in(draft.text, [*APP, "resource", "new"]) == {
        "kit": "ours",
        "service": "7",
        "ratio": 0.25,
        "ports": [80, 443],
        "level": 2,
        "labels": {"a b": 1},
        "failover": False,
    }
    assert draft.text.index("[hierarchy.app.resource.new]") < draft.text.index("[notify.script]")


@pytest.mark.parametrize(
    ("table", "values", "key", "error"),
    [
        (VIP, {"address": "10.1.0.10"}, "address", "with its prefix length"),
        (VIP, {"device": ""}, "device", "required key is missing"),
        (VIP, {"max_recoveries": "many"}, "max_recoveries", "expected an integer"),
        (VIP, {"timeouts.max_restore": "5"}, "timeouts.max_restore", "has no unit"),
        (WEB, {"limits.restore": "soon"}, "limits.restore", "expected a duration"),
        (WEB, {"node.b.remove": "relative"}, "node.b.remove", "absolute path"),
        (WEB, {"info": "(hidden)"}, "info", "masked value"),
        (DB, {"depends_on": ["vip"]}, "depends_on", "cycle"),
        (DB, {"parameters": ["port"]}, "parameters", "KEY=VALUE"),
        (ADDED, {NEW: "web", "kit": "systemd", "unit": "a.service"}, NEW, "already exists"),
        (ADDED, {NEW: "a b", "kit": "systemd", "unit": "a.service"}, NEW, "expected a name"),
        (
            ["comm_path", NEW],
            {NEW: "two", "a": "10.0.1.1", "b": "10.0.1.2", "priority": "1"},
            "priority",
            "unique",
        ),
        (["hierarchy", NEW], {NEW: "batch"}, "nodes", "required key is missing"),
    ],
)
def test_bad_value_is_reported_at_its_field_and_not_written(table, values, key, error):
    draft = submit(table, values)
    assert list(draft.errors) == [key]
    assert error in draft.errors[key]
    assert draft.text == TEXT


def test_problem_outside_the_fields_stays_in_the_draft():
    draft = submit(["hierarchy", NEW], {NEW: "batch", "nodes": ["b"]})
    assert [problem.key for problem in draft.problems] == ["hierarchy.batch"]
    assert [line for line in draft.diff if line[0] in "+-"] == ["+[hierarchy.batch]", '+nodes = ["b"]', "+"]


def test_only_values_that_reports_mask_are_secret():
    assert [key for key, found in fields(WEB).items() if found.secret] == ["info"]


def test_edit_keeps_the_comments_and_the_types_of_other_items():
    text = submit(VIP, {"depends_on": ["web", "db"], "device": "eth1"}).text
    assert '"web",   # The server.' in text
    assert 'device = "eth1"   # A literal string.' in text
    text = submit(DB, {"parameters": ["port=5432", "host=a=b"], "node.b.check_level": ""}).text
    assert table_in(text, DB) == {"kit": "ocf", "agent": "heartbeat:pgsql"} | {
        "parameters": {"port": 5432, "host": "a=b"}
    }


def test_deleted_resource_passes_its_dependencies_on():
    draft = submit(WEB, delete=True)
    assert (draft.problems, table_in(draft.text, VIP)["depends_on"]) == ([], ["db"])
    for table in (DB, VIP):
        draft = submit(table, text=draft.text, delete=True)
    assert table_in(draft.text, APP) == {"nodes": ["a", "b"]}
    assert "hierarchy" not in tomllib.loads(submit(APP, delete=True).text)


def test_deletion_removes_the_comments_of_its_table_and_its_tag_from_the_probe_lists():
    lists = 'probe_exclude = ["vip", "db"]\nprobe_include = ["web"]\n'
    text = TEXT.replace("[hierarchy.app]\n", f"# The application.\n[hierarchy.app]\n{lists}")
    for table in (VIP, WEB):
        draft = submit(table, text=text, delete=True)
        text = draft.text
        assert draft.problems == []
    assert (table_in(text, APP)["probe_exclude"], "probe_include" in text) == (["db"], False)
    assert ("# The address." in text, "# The application." in text) == (False, True)
    comments = [line for line in submit(APP, text=text, delete=True).text.splitlines() if line[:1] == "#"]
    assert comments == ["# The head of the file.", "# The networks.", "# The end of the file."]


OTHER = """[hierarchy.other]
nodes = ["a"]
resource.new = { kit = "ip", address = "10.1.0.11/32", device = "eth0" }
"""


@pytest.mark.parametrize(
    "text", [TEXT + OTHER, TEXT.replace("[hierarchy.app]\n", f"{OTHER}[hierarchy.app]\n")]
)
def test_clash_with_another_hierarchy_is_reported_at_its_field_and_names_that_hierarchy(text):
    values = {NEW: "new", "kit": "ip", "address": "10.1.0.12/32", "device": "eth0"}
    errors = submit(ADDED, values, text).errors
    assert (list(errors), 'hierarchy "other"' in errors[NEW]) == ([NEW], True)
    errors = submit(ADDED, values | {NEW: "second", "address": "10.1.0.11/32"}, text).errors
    assert (list(errors), "hierarchy.other.resource.new" in errors["address"]) == (["address"], True)


def test_hierarchy_with_the_name_of_a_managed_pool_is_reported_at_its_name():
    text = TEXT + '[pool.shop.resource.worker]\nkit = "systemd"\nunit = "shop.service"\n'
    assert 'pool "shop"' in submit(["hierarchy", NEW], {NEW: "shop", "nodes": ["a"]}, text).errors[NEW]


def test_first_comm_path_of_a_draft_asks_for_the_addresses_of_the_active_nodes():
    text = submit(["comm_path", "one"], delete=True).text
    values = {NEW: "two", "a": "10.0.1.1", "b": "10.0.1.2", "priority": "1"}
    draft = Form(FormRequest(text, ["comm_path", NEW], values), KITS, ["a", "b"]).submit(ACTIVE)
    assert (draft.errors, draft.problems) == ({}, [])


def test_extension_asks_for_the_values_that_differ_between_nodes():
    example, name = (ROOT / "examples/garoon/cluster.toml").read_text(), ["hierarchy", "groupware"]
    alone = submit(name, {"nodes": ["db-01"]}, example).text
    found, key = fields(name, alone, extend_to="db-02"), "resource.mirror-dir1.node.db-02.disk"
    assert (list(found), found[key].required, found[key].suggest) == (["nodes", key], True, "disk")
    assert list(submit(name, {}, alone, extend_to="db-02").errors) == [key]
    disk = table_in(example, [*name, "resource", "mirror-dir1", "node", "db-02", "disk"])
    extended = submit(name, {key: disk}, alone, extend_to="db-02").text
    assert list(difflib.unified_diff(example.splitlines(), extended.splitlines())) == []


OVERRIDES = """[hierarchy.other]
nodes = ["a"]
[hierarchy.other.resource.box]
kit = "container"
name = "box"
image = "app:1"
health-check = { check = "tcp", port = 80 }
node.a = { stop_within = "20s", health-check.address = "10.0.0.1" }
"""


def test_extension_asks_for_an_overridden_health_check_and_a_key_in_its_older_spelling():
    found = fields(["hierarchy", "other"], TEXT + OVERRIDES, extend_to="b")
    keys = ["resource.box.node.b.stop_timeout", "resource.box.node.b.health-check.address"]
    assert list(found) == ["nodes", *keys]


def test_form_shows_the_health_check_keys_that_a_node_overrides():
    found = fields(["hierarchy", "other", "resource", "box"], TEXT + OVERRIDES)
    assert {key: item.value for key, item in found.items() if key.startswith("node.a.health-check")} == {
        "node.a.health-check.address": "10.0.0.1"
    }


def test_resource_is_added_to_an_inline_table():
    text = (
        TEXT
        + '[hierarchy.other]\nnodes = ["a"]\nresource = { t = { kit = "systemd", unit = "t.service" } }\n'
    )
    values = {NEW: "u", "kit": "systemd", "unit": "u.service"}
    draft = submit(["hierarchy", "other", "resource", NEW], values, text)
    assert (draft.problems, list(draft.outline.hierarchy["other"].resource)) == ([], ["t", "u"])


@pytest.mark.parametrize(
    ("text", "table", "values"),
    [
        ("not TOML", [], {}),
        ("hierarchy = 3", [], {}),
        (TEXT, ["cluster"], {}),
        (TEXT, [NEW], {}),
        (TEXT, [*APP, "resource", "typo"], {}),
        (TEXT, VIP, {"kit": "generic"}),
        (TEXT, VIP, {"device": ["eth0"]}),
        (TEXT.replace('{ restore = "60s", remove = "30s" }', "3"), WEB, {}),
    ],
    ids=range(8),
)
def test_bad_request_is_rejected(text, table, values):
    with pytest.raises(ConfigEditError):
        submit(table, values, text)
