"""Tests of what the forms propose and explain, and of dependencies that join two hierarchies."""

import json
import tomllib
from pathlib import Path

import pytest

from agent.config.forms import NEW, Form, FormRequest
from agent.config.load import parse
from agent.i18n import in_english, texts
from recovery_kits.registry import kits
from tests.support.messages import english
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

HEAD = cluster_toml("ab", hierarchies={})


def hierarchy(name, settings="", *, has_mirror=False):
    text = f'\n[hierarchy.{name}]\nnodes = ["a", "b"]\n{settings}\n'
    text += f'# The unit of {name}.\n[hierarchy.{name}.resource.{name}-unit]\nkit = "systemd"\n'
    text += f'unit = "{name}.service"  # Keep this comment.\n'
    if has_mirror:
        text += f'[hierarchy.{name}.resource.{name}-disk]\nkit = "mirror"\ndisk = "/dev/{name}"\n'
        text += f"port = {10_810 + len(name)}\n"
    return text


TEXT = HEAD + hierarchy("web") + hierarchy("db")
ADDED = ["hierarchy", "web", "resource", NEW]


def fields(table, text=TEXT, **request):
    return {field.key: field for field in Form(FormRequest(text, table, **request), kits()).fields()}


def submit(table, values, text=TEXT, running=(), **request):
    active = parse(text, Path("cluster.toml"), kits())
    return Form(FormRequest(text, table, values, **request), kits()).submit(active, running)


def depend(text, running, children=("db-unit",), **request):
    table = ["hierarchy", "web", "resource", "web-unit"]
    return submit(table, {"depends_on": list(children)}, text, running, **request)


def test_form_proposes_a_tag_that_is_unused_in_the_cluster():
    values = {"kit": "systemd", "unit": "other.service"}
    assert fields(ADDED, values=values)[NEW].value == "systemd-web"
    assert "systemd-web" in submit(ADDED, values).outline.hierarchy["web"].resource
    taken = TEXT.replace("db-unit", "systemd-web")
    assert fields(ADDED, taken, values=values)[NEW].value == "systemd-web-2"
    long = TEXT.replace("hierarchy.web", f"hierarchy.{'w' * 63}")
    assert submit(["hierarchy", "w" * 63, "resource", NEW], values, long).errors == {}


def test_script_form_shows_its_check_at_once():
    main = [key for key, field in fields(ADDED, values={"kit": "generic"}).items() if not field.section]
    assert main == ["kit", NEW, "id", "restore", "remove", "quick_check", "depends_on"]


def test_every_main_field_has_japanese_help_and_no_translation_is_left_over():
    forms = {kind: fields(ADDED, values={"kit": kind}) for kind in ("", *kits())}
    forms |= {"hierarchy": fields(["hierarchy", NEW]), "comm_path": fields(["comm_path", NEW])}
    mirrored = HEAD + hierarchy("db", has_mirror=True).replace("disk =", "node.a.disk =").replace(', "b"', "")
    forms["extension"] = fields(["hierarchy", "db"], mirrored, extend_to="b")
    main = {
        (name, key): field.translations.get("ja")
        for name, form in forms.items()
        for key, field in form.items()
        if not field.section and key != NEW
    }
    assert ("extension", "resource.db-disk.node.b.disk") in main
    assert [key for key, text in main.items() if not text] == []
    stored = json.loads((Path(__file__).parents[2] / "agent/i18n/fields/ja.json").read_text())
    unused = {text for table in stored.values() for text in table.values()} - set(main.values())
    assert not unused


@pytest.mark.parametrize("name", ["web", "db"])
@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"kit": "systemd", "unit": "db.service"}, "unit"),
        ({"kit": "ip", "device": "eth0", "address": "10.0.1.1/32"}, "address"),
        ({"kit": "filesystem", "device": "/dev/other", "mount_point": "/srv"}, "mount_point"),
        ({"kit": "mirror", "node.a.disk": "/dev/x", "node.b.disk": "/dev/y", "port": "10812"}, "port"),
        ({"kit": "mirror", "node.a.disk": "/dev/db", "node.b.disk": "/dev/y"}, "node.a.disk"),
        ({"kit": "track"}, "health-check.check"),
    ],
)
def test_mistake_that_concerns_the_whole_resource_is_named_at_its_field(name, values, key):
    text = HEAD + hierarchy("web") + hierarchy("db", has_mirror=True)
    text += '[hierarchy.db.resource.fs]\nkit = "filesystem"\ndevice = "/dev/sdz"\nmount_point = "/srv"\n'
    draft = submit(["hierarchy", name, "resource", NEW], values, text)
    assert (list(draft.errors), draft.text) == ([key], text)


def test_mistake_that_concerns_a_subtable_is_named_at_its_field():
    assert list(submit(["hierarchy", "web"], {"backup.every": "1h"}).errors) == ["backup.every"]


def test_backup_copy_to_the_region_of_the_host_is_refused():
    text = HEAD + hierarchy("db", has_mirror=True)
    request = FormRequest(text, ["hierarchy", "db"], {"backup.every": "1h", "backup.copy_to": "us-west-2"})
    active = parse(text, Path("cluster.toml"), kits())
    assert Form(request, kits()).submit(active, (), "eu-west-1").errors == {}
    assert list(Form(request, kits()).submit(active, (), "us-west-2").errors) == ["backup.copy_to"]


def test_dependencies_offer_the_resources_of_other_hierarchies():
    field = fields(ADDED, values={"kit": "ip"})["depends_on"]
    assert (field.choices, field.notes) == (["web-unit", "db-unit"], {"db-unit": "db"})


@pytest.mark.parametrize(
    ("running", "mirrored", "remaining"),
    [((), "", "web"), (("web",), "", "web"), (("db",), "", "db"), ((), "db", "db"), (("web",), "web", "web")],
)
def test_dependency_absorbs_the_stopped_hierarchy_without_a_mirror(running, mirrored, remaining):
    text = HEAD + "".join(hierarchy(name, has_mirror=name == mirrored) for name in ("web", "db"))
    draft = depend(text, running)
    assert (draft.errors, draft.problems, list(draft.outline.hierarchy)) == ({}, [], [remaining])
    assert draft.outline.hierarchy[remaining].resource["web-unit"].depends_on == ["db-unit"]
    assert (draft.text.count("# Keep this comment."), draft.text.count("# The unit of")) == (2, 2)
    assert (draft.joined, len(draft.absorbed)) == (remaining, 1)


def test_join_merges_the_lists_and_redirects_the_references():
    text = HEAD + hierarchy("web", 'waits_for = ["db"]\ncompare = ["/etc/a"]')
    text += hierarchy("db", 'compare = ["/etc/a", "/etc/b"]\navoid = ["log"]\nmay_differ = ["/etc/a"]')
    text += hierarchy("log", 'after = ["db", "web"]')
    text += '[notify.n]\nkind = "script"\ncommand = ["/bin/true"]\nhierarchies = ["db"]\n'
    draft = depend(text, ["web"])
    document = tomllib.loads(draft.text)
    del document["hierarchy"]["web"]["resource"]
    assert document["hierarchy"]["web"] == {
        "nodes": ["a", "b"],
        "compare": ["/etc/a", "/etc/b"],
        "avoid": ["log"],
    }
    assert (document["hierarchy"]["log"]["after"], document["notify"]["n"]["hierarchies"]) == (
        ["web"],
        ["web"],
    )
    assert (draft.errors, draft.problems) == ({}, [])


def test_join_moves_inline_tables_and_drops_the_overrides_of_other_nodes():
    text = HEAD + hierarchy("web").replace(', "b"', "") + '[hierarchy.db]\nnodes = ["a", "b"]\n'
    text += 'resource.db-unit = { kit = "systemd", unit = "db.service", node.b.unit = "b.service" }\n'
    draft = depend(text, ["web"])
    assert tomllib.loads(draft.text)["hierarchy"]["web"]["resource"]["db-unit"] == {
        "kit": "systemd",
        "unit": "db.service",
    }


@pytest.mark.parametrize(("running", "has_mirror"), [(("web", "db"), False), (("web",), True)])
def test_unsafe_join_is_refused_with_an_offer_to_wait(running, has_mirror):
    text = HEAD + hierarchy("web") + hierarchy("db", has_mirror=has_mirror)
    refusal = depend(text, running)
    assert (refusal.text, refusal.wait_for) == (text, ["db"])
    assert refusal.errors == {"depends_on": in_english(refusal.join_refusal)}
    assert "`waits_for`" in texts("ja").render(refusal.join_refusal)
    draft = depend(text, running, wait_for=refusal.wait_for)
    web = draft.outline.hierarchy["web"]
    assert (draft.errors, web.waits_for, web.resource["web-unit"].depends_on) == ({}, ["db"], [])


def test_wait_that_forms_a_cycle_is_named_at_the_dependencies():
    text = HEAD + hierarchy("web") + hierarchy("db", 'waits_for = ["web"]')
    assert list(depend(text, ["web", "db"], wait_for=["db"]).errors) == ["depends_on"]


@pytest.mark.slow
@pytest.mark.parametrize("stopped", ["web", "db"])
def test_joined_resources_run_and_move_together_without_a_restart_of_the_others(stopped):
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("ab", hierarchies={"web": "ab", "db": "ab"})
        await cluster.start(text)
        host, remaining = cluster["b"], "db" if stopped == "web" else "web"
        assert (await host.kage("stop", stopped, "--hierarchy")).code == 0
        request = FormRequest(text, ["hierarchy", "web", "resource", "web-db"], {"depends_on": ["db-db"]})
        file = host.config_file.with_name("new.toml")
        file.write_text(Form(request, kits()).submit(host.agent.config, [remaining]).text)
        preview = await host.kage("config", "apply", str(file), "--dry-run")
        assert english("would-join", tags=f"{stopped}-db", old=stopped, new=remaining) in preview.stdout
        assert (await host.kage("config", "apply", str(file))).code == 0
        await cluster.until(lambda: set(cluster["a"].running) == {"web-db", "db-db"})
        assert [event.detail for event in cluster.happened("stopped")] == [f"{stopped}-db"]
        await cluster.settle()
        assert (await host.kage("switchover", remaining, "--node", "b")).code == 0
        assert set(cluster["b"].running) == {"web-db", "db-db"}

    simulate(scenario)
