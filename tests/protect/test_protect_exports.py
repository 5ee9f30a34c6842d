"""Tests the plan of `kage protect --export` and `--mirror-path` without agents."""

import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.api.requests.hosts import HostReport, UnitState
from agent.cli.parser import build_parser
from agent.config.load import parse
from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.clients import exports
from agent.protect.cluster import Cluster
from agent.protect.data import storage
from agent.protect.inspection.application import Application
from agent.protect.unprotect import boot
from agent.protect.unprotect.inventory import Inventory
from recovery_kits.registry import kits
from tests.protect.protect_options import parse_protect

TEXT = """[cluster]
name = "shop"
quorum = "none"
key_file = "/etc/kagemusha/cluster.key"
[comm_path]
main = { priority = 1, a = "10.0.3.4", b = "10.0.6.4" }
second = { priority = 2, a = "10.0.12.4", b = "10.0.14.4" }
[hierarchy.app]
nodes = ["a", "b"]
[hierarchy.app.resource]
app-mirror = { kit = "mirror", name = "app", disk = "/dev/disk/by-id/one" }
unit = { kit = "systemd", unit = "app.service", depends_on = ["files", "more"] }
[hierarchy.app.resource.app-filesystem]
kit = "filesystem"
depends_on = ["app-mirror"]
device = "/dev/md/app"
mount_point = "ROOT/mnt"
"""
BIND = """[hierarchy.app.resource.NAME]
kit = "filesystem"
depends_on = ["app-filesystem"]
device = "ROOT/mnt/NAME"
mount_point = "ROOT/NAME"
type = "none"
options = "bind"
"""
ADDRESS = """[hierarchy.app.resource.app-ip]
kit = "ip"
depends_on = ["unit"]
address = "10.1.0.10/32"
device = "auto"
"""
NODES = ["a", "b"]


class TextCluster(Cluster):
    me, owner = "a", "a"

    def __init__(self, root):
        self.root, self.units, self.run = root, {}, Mock()
        text = TEXT + BIND.replace("NAME", "files") + BIND.replace("NAME", "more") + ADDRESS
        self.text, self.await_in_service = text.replace("ROOT", str(root)), Mock()

    def view(self, _name):
        return Mock(owner=self.owner)

    def change(self, edit):
        self.text = edit(self.text)
        self.config = parse(self.text, Path("cluster.toml"), kits(), None)

    def change_host(self, node, request):
        return HostReport(units={unit: self.units.get((node, unit), UnitState()) for unit in request.units})

    def plan(self, *values):
        words = (f"--export={self.root}/{value}" for value in values)
        self.options = parse_protect("app", *words)
        planned = exports.Exports(self, Application(name="app"))
        planned.verify(NODES)
        return planned.steps(NODES)[0]

    def resource(self, tag):
        return self.hierarchy("app")["resource"].get(tag)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    for name in ("files", "more", "local", "mnt/nfs-state", "exports.d"):
        (tmp_path / name).mkdir(parents=True)
    cluster = TextCluster(tmp_path)
    for module in (exports, boot):
        monkeypatch.setattr(module, "HOST_EXPORTS", tmp_path / "exports")
    monkeypatch.setattr(exports, "mount_point", lambda _: tmp_path / "mnt")
    monkeypatch.setattr(exports.host, "run", cluster.run)
    return cluster


def test_export_starts_between_its_mount_and_the_address_and_can_be_repeated(cluster, tmp_path):
    value = "files=10.0.1.0/24,10.0.4.7(ro,all_squash)"
    cluster.plan(value).apply()
    assert cluster.resource("app-nfs") == {
        "kit": "nfs",
        "depends_on": ["app-filesystem", "files", "unit"],
        "exports": [f"{tmp_path}/files 10.0.1.0/24(rw)", f"{tmp_path}/files 10.0.4.7(ro,all_squash)"],
        "state": f"{tmp_path}/mnt/nfs-state",
    }
    assert cluster.resource("app-ip")["depends_on"] == ["unit", "app-nfs"]
    assert cluster.plan(value).done
    repeated = build_parser().parse_args(shlex.split(tables.command_line(cluster.options))[1:])
    assert repeated.export == cluster.options.export


@pytest.mark.parametrize(
    ("given", "used"),
    [("no_root_squash", "rw,no_root_squash"), ("root_squash,ro", "root_squash,ro"), ("rw", "rw")],
)
def test_export_is_writable_unless_it_is_read_only(given, used):
    options = build_parser().parse_args(["protect", "app", f"--export=/d=10.0.1.0/24({given})"])
    assert options.export == [(Path("/d"), f"10.0.1.0/24({used})")]


@pytest.mark.parametrize("below", ["app-ip", "proxy"])
def test_server_starts_before_all_chained_addresses(cluster, below):
    cluster.text += '[hierarchy.app.resource.proxy]\nkit = "systemd"\nunit = "proxy.service"\n'
    cluster.text += 'depends_on = ["app-ip"]\n'
    cluster.text += ADDRESS.replace("app-ip", "second-ip").replace("unit", below).replace(".10/", ".11/")
    cluster.plan("files=10.0.1.0/24").apply()
    assert cluster.resource("app-nfs")["depends_on"] == ["app-filesystem", "files", "unit"]
    assert cluster.resource("second-ip")["depends_on"] == [below, "app-nfs"]


@pytest.mark.parametrize("enforces", [False, True])
def test_plan_says_once_that_selinux_does_not_confine_the_server(cluster, monkeypatch, enforces):
    def notes():
        return exports.Exports(cluster, Application(name="app")).describe_confinement()

    monkeypatch.setattr(exports.selinux, "is_enforcing", lambda: enforces)
    step = cluster.plan("files=10.0.1.0/24")
    assert ["app-nfs" in note for note in notes()] == [True] * enforces
    step.apply()
    assert notes() == []


def test_server_that_does_not_start_is_deleted_and_the_address_never_depends_on_it(cluster):
    cluster.await_in_service.side_effect = StepError("failed")
    with pytest.raises(StepError, match="failed"):
        cluster.plan("files=10.0.1.0/24").apply()
    assert (cluster.resource("app-nfs"), cluster.resource("app-ip")["depends_on"]) == (None, ["unit"])


def test_further_export_is_tested_without_admitting_a_client_and_then_configured(cluster, tmp_path):
    cluster.plan("files=10.0.1.0/24").apply()
    cluster.run.side_effect = [StepError("unknown keyword"), "", ""]
    with pytest.raises(StepError, match="unknown keyword"):
        cluster.plan("more=10.0.4.0/24(xprtsec=tls)").apply()  # An older exportfs lacks this option.
    cluster.plan("files=10.0.1.0/24", "more=10.0.4.0/24").apply()
    calls = [(call.args[1], call.args[-1]) for call in cluster.run.mock_calls]
    assert calls == [(option, f"0.0.0.0/32:{tmp_path}/more") for option in ("-i", "-i", "-u")]
    assert cluster.resource("app-nfs")["exports"][1:] == [f"{tmp_path}/more 10.0.4.0/24(rw)"]
    assert cluster.resource("app-nfs")["depends_on"] == ["app-filesystem", "files", "unit", "more"]
    with pytest.raises(StepError, match="twice"):
        cluster.plan("more=10.0.4.0/24(ro)")


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ("local=10.0.1.0/24", "is not replicated"),
        ("files/absent=10.0.1.0/24", "is not a directory"),
        ("mnt=10.0.1.0/24", "own records"),
    ],
)
def test_unsafe_export_is_refused(cluster, value, problem):
    with pytest.raises(StepError, match=problem):
        cluster.plan(value)


@pytest.mark.parametrize("value", ["/srv", "/srv=", "/srv=*", "/srv=app-01", "/a b=10.0.0.0/8", "srv=::/64"])
def test_export_needs_a_plain_directory_and_networks(value):
    with pytest.raises(SystemExit):
        build_parser().parse_args(["protect", "app", "--export", value])


@pytest.mark.parametrize(
    ("client", "problem"),
    [
        ("10.0.1.5/24", "host bits"),
        ("10.0.1.0/24(rw,async)", "can lose acknowledged writes"),
        ("10.0.1.0/24(misspelt)", 'invalid export option "misspelt"'),
    ],
)
def test_unusable_client_is_refused_by_the_option(client, problem, capsys):
    with pytest.raises(SystemExit):
        build_parser().parse_args(["protect", "app", "--export", f"/srv={client}"])
    assert problem in capsys.readouterr().err


def test_export_needs_an_address_and_the_active_node(cluster):
    cluster.owner = "b"
    with pytest.raises(StepError, match="in service on a"):
        cluster.plan("files=10.0.1.0/24")
    cluster.text = cluster.text.replace(ADDRESS, "")
    with pytest.raises(StepError, match="needs a virtual IP"):
        cluster.plan("files=10.0.1.0/24")


@pytest.mark.parametrize(
    ("unit", "state"),
    [("nfs-server", {"enabled": True}), ("nfs-server", {"running": True}), ("nfsdcld", {"running": True})],
)
def test_nfs_service_of_a_standby_is_refused(cluster, unit, state):
    cluster.units["b", f"{unit}.service"] = UnitState(**state)
    with pytest.raises(StepError, match=r"running or enabled on b$"):
        cluster.plan("files=10.0.1.0/24")


def test_exports_of_the_host_are_refused_with_their_lines(cluster, tmp_path):
    (tmp_path / "exports").write_text("# /srv/old *(ro)\n\n/srv/files 10.0.1.0/24(rw)  # The app servers.\n")
    with pytest.raises(StepError) as raised:
        cluster.plan("files=10.0.1.0/24")
    assert raised.value.text.splitlines()[1:] == [f"  {tmp_path}/exports:3: /srv/files 10.0.1.0/24(rw)"]


def test_unprotect_hands_the_exports_to_the_server_of_the_host(cluster, tmp_path):
    cluster.plan("files=10.0.1.0/24").apply()
    handover = Inventory(cluster.config, "app", "a").describe_handover(tmp_path, keep_address=False)
    assert handover.receipt.units == ("app.service", "nfs-server.service")
    assert [Path(item.target).name for item in handover.directories] == ["files", "more"]
    assert any("Unmount them on every client" in note for note in handover.notes)
    boot.keep_exports("app", handover.exports)
    with pytest.raises(StepError, match=r"kagemusha-app.exports:2: .*/files 10.0.1.0/24\(rw\)"):
        cluster.plan("more=10.0.1.0/24")


@pytest.mark.parametrize("file", ["exports", "exports.d/old.exports"])
def test_unprotect_refuses_to_activate_other_exports_of_the_host(cluster, tmp_path, file):
    cluster.plan("files=10.0.1.0/24").apply()
    inventory = Inventory(cluster.config, "app", "b")
    boot.keep_exports("app", inventory.describe_handover(tmp_path, keep_address=False).exports)
    (tmp_path / file).write_text("/srv/files *(rw)\n")
    with pytest.raises(StepError, match="nothing was changed") as raised:
        inventory.describe_handover(tmp_path, keep_address=False)
    assert raised.value.text.splitlines()[1:] == [f"  {tmp_path}/{file}:1: /srv/files *(rw)"]


@pytest.mark.parametrize(("path", "problem"), [("third", "no comm path named"), ("second", "a new mirror")])
def test_mirror_path_must_exist_and_cannot_change_a_mirror(cluster, path, problem):
    cluster.options = parse_protect("app", "--mirror-path", path)
    with pytest.raises(StepError, match=problem):
        storage.require_comm_path(cluster, "app", adds_mirror=True)


@pytest.mark.parametrize("options", [[], ["--mirror-path", "second"]])
def test_new_mirror_uses_a_comm_path_only_on_request(cluster, options):
    cluster.options = parse_protect("new", "--mirror", "/dev/b", *options)
    cluster.nodes = NODES
    storage.require_comm_path(cluster, "new", adds_mirror=True)
    assert ('comm_path = "second"' in storage.Storage(cluster, "new").tables) == bool(options)
    assert ("--mirror-path second" in tables.command_line(cluster.options)) == bool(options)
