"""Tests the parts of `kage unprotect` that need no systemd: its inventory, its receipt and its copies."""

import os
import re
import shutil
import tomllib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from agent.api.errors import Unreachable
from agent.api.requests.hosts import HostReport
from agent.config.load import parse
from agent.guided.hosts import directories
from agent.guided.steps import StepError
from agent.protect import tables
from agent.protect.unprotect import data, moved_database, records
from agent.protect.unprotect.inventory import Inventory
from agent.protect.unprotect.records import Directory, Handover, Receipt
from agent.protect.unprotect.service import Planner
from agent.protect.unprotect.withdrawal import Withdrawal
from recovery_kits.filesystem.kit import PROBE_FILE
from recovery_kits.registry import kits

CLUSTER = """[cluster]
name = "shop"
key_file = "/etc/kagemusha/cluster.key"
[comm_path.main]
priority = 1
a = "10.0.1.4"
b = "10.0.2.4"
c = "10.0.3.4"
"""
WITH_KEY = CLUSTER.replace("[cluster]\n", '[cluster]\nplatform = "other"\n')
RECEIPT = Receipt(name="app", id="1", node="a", standbys=("b",), units=("app.service",), has_data=False)
UNIT: dict[str, object] = {"kit": "systemd", "unit": "app.service"}


def hierarchy(name: str, **resources: dict[str, object]) -> str:
    rendered = (tables.resource_table(name, tag, "A resource.", keys) for tag, keys in resources.items())
    return tables.hierarchy_table(name, ["a", "b"]) + "".join(rendered)


def describe(folder: Path, **resources: dict[str, object]) -> Handover:
    config = parse(CLUSTER + hierarchy("app", **resources), Path("cluster.toml"), kits(), None)
    return Inventory(config, "app", "a").describe_handover(folder, keep_address=False)


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Directory:
    """Provide current files on a mirror, and stale files at their target."""
    monkeypatch.setattr(data, "_flush", lambda _: None)
    for name, text in (("mirror", "current"), ("local", "stale")):
        (tmp_path / name).mkdir()
        for file in ("rows", f"only-{text}"):
            (tmp_path / name / file).write_text(text)
    return Directory(source=str(tmp_path / "mirror"), target=str(tmp_path / "local"), skip=(PROBE_FILE,))


def stage(directory: Directory, on_progress: Callable[[str], None] = lambda _: None) -> Directory:
    return data.StagedCopy([directory], on_progress).complete()[0]


def contents(path: str) -> dict[str, str]:
    return {file.name: file.read_text() for file in Path(path).iterdir() if file.is_file()}


@pytest.mark.parametrize("has_other_files", [False, True])
def test_inventory_covers_every_file_on_the_mirror(tmp_path: Path, *, has_other_files: bool) -> None:
    (tmp_path / "var/app").mkdir(parents=True)
    (tmp_path / ".kagemusha-partial").mkdir()  # `kage protect` leaves its staging directory.
    (tmp_path / ".kagemusha-restore/before-1").mkdir(parents=True)  # A restore keeps the replaced data.
    if has_other_files:
        (tmp_path / "var/notes").touch()
    bind = {"kit": "filesystem", "type": "none", "options": "bind", "depends_on": ["disk"]}
    handover = describe(
        tmp_path,
        copy={"kit": "mirror", "disk": "/dev/disk/by-id/one"},
        disk={"kit": "filesystem", "depends_on": ["copy"], "device": "/dev/md/copy", "mount_point": tmp_path},
        files={**bind, "device": tmp_path / "var/app", "mount_point": "/srv/app"},
        unit={**UNIT, "depends_on": ["files"]},
    )
    assert [item.target for item in handover.directories] == ["/srv/app", *[str(tmp_path)] * has_other_files]
    assert handover.receipt.has_data


def test_inventory_names_a_replacement_for_each_resource_that_needs_the_agent(tmp_path: Path) -> None:
    with pytest.raises(StepError) as raised:
        describe(
            tmp_path,
            raw={"kit": "mirror", "disk": "/dev/disk/by-id/one"},
            shared={"kit": "filesystem", "device": "/dev/sdz", "mount_point": "/srv/db", "type": "xfs"},
            script={"kit": "generic", "id": "job", "restore": "/bin/true", "remove": "/bin/true"},
            server={"kit": "postgresql", "data": "/srv/db/data", "depends_on": ["shared"]},
            unit=UNIT,
        )
    advice = dict(line.strip().split(": ", 1) for line in raised.value.text.splitlines()[1:])
    assert advice.keys() == {"raw", "shared", "script", "server"}
    assert "/etc/fstab: /dev/sdz /srv/db xfs" in advice["shared"]


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_receipts_survive_later_removals_and_references_do_not(newline: str) -> None:
    other = hierarchy("web", web={**UNIT, "unit": "web.service"}).replace(
        "nodes =", 'avoid = ["app"]\nnodes ='
    )
    text = (CLUSTER + hierarchy("app", unit=UNIT) + other).replace("\n", newline)
    text = records.without_hierarchy(text, RECEIPT)
    assert [spec.avoid for spec in parse(text, Path("new"), kits(), None).cluster.hierarchies] == [()]
    second = replace(RECEIPT, name="web", units=("web.service",))
    text = records.without_hierarchy(text, second)
    assert records.read_receipts(text) == {"app": RECEIPT, "web": second}
    document = tomllib.loads(text)
    assert list(document.pop("unprotected")) == ["app", "web"]
    assert document == tomllib.loads(CLUSTER)
    assert "Added by" not in text
    assert "A resource" not in text


def test_deletion_removes_only_the_comments_of_its_own_tables() -> None:
    record = "# Virtual IP for `kage protect`: 10.1.0.10\n"
    web = hierarchy("web", web={**UNIT, "unit": "web.service"})
    app = f"\n# A section.\n\n{record}{hierarchy('app', unit=UNIT).lstrip()}"
    text = records.without_hierarchy(CLUSTER + app + web, RECEIPT)
    remainder = text.partition("\n")[2].partition("\n[unprotected.app]")[0]
    assert remainder == f"{CLUSTER}\n# A section.\n\n{record}{web}"
    address = tables.resource_table("web", "ip", "An address.", {"kit": "ip"})
    assert tables.without_resources(CLUSTER + web + address, "web", ["ip", "absent"]) == CLUSTER + web


@pytest.mark.parametrize(("nodes", "is_held"), [("ab", False), ("a", False), ("ab", True)])
def test_rollback_deletes_the_handover_unless_the_next_attempt_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: str, *, is_held: bool
) -> None:
    cluster, inventory, handover = Mock(me="a"), Mock(), Handover(receipt=replace(RECEIPT, units=()))
    inventory.name, cluster.options.state_dir = "app", tmp_path
    cluster.view.return_value = Mock(owner="a", held=is_held, nodes=dict.fromkeys(nodes))
    records.save_handover(tmp_path, handover)
    monkeypatch.setattr(Withdrawal, "_stop_without_units", Mock(side_effect=StepError("injected")))
    with pytest.raises(StepError, match="injected"):
        Withdrawal(cluster, inventory, handover, Path("cluster.toml")).run(Mock())
    assert (records.load_handover(tmp_path, "app") is None) == (nodes == "ab" and not is_held)


@pytest.mark.parametrize("is_reformatted", [False, True])
def test_receipts_are_also_data_in_a_file_that_has_newer_keys(*, is_reformatted: bool) -> None:
    web = hierarchy("web", web={**UNIT, "unit": "web.service"})
    text = records.without_hierarchy(WITH_KEY + hierarchy("app", unit=UNIT), RECEIPT) + web
    if is_reformatted:
        fields = 'id = "1", node = "a", standbys = ["b"], units = ["app.service"], has_data = false'
        text = f"unprotected = {{ app = {{ {fields} }} }}\n{WITH_KEY}{web}"
    second = replace(RECEIPT, name="web", units=("web.service",), addresses=("10.1.0.10",))
    text = parse(records.without_hierarchy(text, second), Path("new"), kits(), None).text
    for remainder in (re.sub("(?m)^#.*", "", text), text.partition("[unprotected.")[0]):
        assert records.read_receipts(remainder) == {"app": RECEIPT, "web": second}


@pytest.mark.parametrize("cluster", [CLUSTER, WITH_KEY])
def test_receipt_supersedes_an_earlier_one_for_the_same_unit(cluster: str) -> None:
    text = records.without_hierarchy(cluster + hierarchy("app", unit=UNIT), RECEIPT)
    later = replace(RECEIPT, name="renamed", node="b", standbys=("a",))
    text = records.without_hierarchy(text + hierarchy("renamed", unit=UNIT), later)
    assert records.read_receipts(text) == {"renamed": later}


@pytest.mark.parametrize("is_volume", [False, True])
def test_installation_resumes_after_every_rename(
    directory: Directory, monkeypatch: pytest.MonkeyPatch, *, is_volume: bool
) -> None:
    old, staged = contents(directory.target), stage(replace(directory, is_volume=is_volume))

    def rename_and_stop(source: Path, target: Path) -> None:
        source.replace(target)
        raise KeyboardInterrupt

    monkeypatch.setattr(Path, "rename", rename_and_stop)
    for _ in range(5):
        with suppress(KeyboardInterrupt):
            data.install(staged)
    data.install(staged)
    assert contents(directory.target) == contents(directory.source)
    Path(directory.target, "rows").write_text("newer")
    data.install(staged)
    assert contents(directory.target)["rows"] == "newer"
    assert list(map(contents, data.list_backups([staged]))) == [old]


@pytest.mark.parametrize(("absent", "advice"), [([], "again on a"), (["a"], "start its agent")])
def test_unfinished_protect_on_a_former_owner_is_refused(absent: list[str], advice: str) -> None:
    planner = Mock(me="b", absent=absent)
    planner.config.cluster.hierarchy().nodes = ("a", "b")
    planner.client.host = lambda node, _: HostReport(has_unfinished_move=node == "a")
    resources = [Mock(tag=f"app-{kit}", kit=kit) for kit in ("mirror", "filesystem")]
    view = Mock(owner="b", nodes=dict.fromkeys("ab", Mock(copies={})), resources=resources)
    view.name = "app"
    with pytest.raises(StepError) as raised:
        Planner._require_no_move(planner, view)
    assert advice in raised.value.hint


def test_incomplete_or_missing_copy_is_not_installed(directory: Directory) -> None:
    staged = stage(directory)
    with pytest.raises(StepError, match="is missing"):
        data.install(directory)
    data.discard([staged])
    with pytest.raises(StepError, match="is missing"):
        data.install(staged)


def test_copy_and_replaced_files_are_private_and_keep_their_modes(
    directory: Directory, private_directory: Path
) -> None:
    target = Path(directory.target)
    target.chmod(0o751)
    staged = stage(directory)
    assert sorted(path.name for path in target.parent.iterdir()) == ["local", "mirror"]
    data.install(staged)
    assert sorted(path.name for path in target.parent.iterdir()) == ["local", "mirror"]
    (backup,) = map(Path, data.list_backups([staged]))
    assert backup.is_relative_to(private_directory)
    assert [path.stat().st_mode & 0o777 for path in (private_directory, backup)] == [0o700, 0o751]


@pytest.mark.parametrize("is_secured", [False, True])
def test_complete_copy_of_release_0_4_is_installed(directory: Directory, *, is_secured: bool) -> None:
    beside = Path(shutil.copytree(directory.source, Path(directory.target).with_name(".local.unprotect")))
    staged = replace(directory, inode=beside.stat().st_ino)
    if is_secured:
        directories.secure(beside)
    data.install(staged)
    assert contents(directory.target) == contents(directory.source)


def test_new_attempt_replaces_copy_of_release_0_4_and_is_discarded_without_trace(
    directory: Directory, private_directory: Path
) -> None:
    beside = Path(shutil.copytree(directory.source, Path(directory.target).with_name(".local.unprotect")))
    staged = stage(directory)
    assert not beside.exists()
    data.discard([staged])
    assert not private_directory.exists()


def test_private_directory_that_others_can_enter_is_refused_by_plan_and_copy(
    directory: Directory, private_directory: Path
) -> None:
    private_directory.mkdir()
    private_directory.chmod(0o755)
    for action in (lambda: data.require_room([directory], []), lambda: stage(directory)):
        with pytest.raises(StepError, match="only root can enter"):
            action()
    assert list(private_directory.iterdir()) == []


def test_replaced_postgresql_settings_are_kept_privately(tmp_path: Path, private_directory: Path) -> None:
    for name, text in (("data", "current"), ("etc", "stale")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "postgresql.conf").write_text(text)
    moved_database.restore_postgresql_config(tmp_path / "data", tmp_path / "etc/postgresql.conf")
    assert contents(f"{tmp_path}/etc") == {"postgresql.conf": "current"}
    assert contents(f"{private_directory}{tmp_path}/etc") == {"postgresql.conf.before-unprotect": "stale"}


def test_last_pass_tolerates_the_agents_probe_but_no_other_writer(directory: Directory) -> None:
    os.utime(directory.source, (0, 0))
    stage(directory, lambda _: Path(directory.source, PROBE_FILE).touch())
    assert not (data.staging_path(directory) / PROBE_FILE).exists()
    with pytest.raises(OSError, match="modified"):
        stage(directory, lambda _: Path(directory.source, "late").touch())


@pytest.mark.parametrize(("name", "is_merged"), [("new/file", True), ("sub/file", True), ("rows", False)])
def test_file_that_appears_in_the_bare_mount_point_is_merged_or_reported(
    directory: Directory, name: str, *, is_merged: bool
) -> None:
    shutil.rmtree(target := Path(directory.target))
    Path(directory.source, "sub").mkdir()
    staged = replace(stage(directory), since_ns=1)
    (target / name).parent.mkdir(parents=True)
    (target / name).write_text("job")
    problems, backups = data.install(staged), data.list_backups([staged])
    assert ((target / name).read_text(), contents(directory.target)["rows"]) == (
        "job" if is_merged else "current",
        "current",
    )
    assert list(map(contents, backups)) == [{name: "job"}] * (not is_merged)
    assert [backups[0] in problem for problem in problems] == [True] * (not is_merged)


@pytest.mark.parametrize("is_of_release_0_4", [False, True])
def test_earlier_files_beneath_the_mount_are_not_merged(
    directory: Directory, *, is_of_release_0_4: bool
) -> None:
    Path(directory.target, "rows").unlink()
    staged = stage(directory)
    assert data.install(replace(staged, since_ns=None) if is_of_release_0_4 else staged) == []
    assert contents(directory.target) == contents(directory.source)


def test_open_file_of_another_process_prevents_plan_unmount_and_last_pass(
    directory: Directory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data.writers, "GRACE_S", 0)
    copy = data.StagedCopy([directory], lambda _: None)
    for step in (lambda: data.require_no_writers([directory], []), copy.prepare_unmount, copy.complete):
        with Path(directory.source, "rows").open("a"), pytest.raises(StepError, match="writes to"):
            step()
    with Path(directory.source, "rows").open():
        assert "it is terminated" in data.require_no_writers([directory], [])[0]


def test_half_restored_data_is_not_copied(directory: Directory) -> None:
    (marker := Path(directory.source).parent / data.MARKER).parent.mkdir()
    marker.touch()
    with pytest.raises(StepError, match="is unfinished"):
        stage(directory)


def test_data_that_would_fill_the_disk_is_refused(
    directory: Directory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=data.RESERVE_BYTES + 500_000))
    assert data.require_room([directory], []) > 0
    Path(directory.source, "large").write_bytes(b"x" * 600_000)
    with pytest.raises(StepError, match="are free"):
        data.require_room([directory], [])


@pytest.mark.parametrize("is_deleted", [False, True])
def test_lost_response_to_the_deletion_starts_the_service_or_reports_its_stop(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, is_deleted: bool
) -> None:
    cluster, inventory, start, text = Mock(me="a"), Mock(), Mock(), CLUSTER + hierarchy("app", unit=UNIT)
    inventory.name, cluster.view().owner, cluster.change.side_effect = "app", "a", Unreachable("no response")
    cluster.client.config().text = records.without_hierarchy(text, RECEIPT) if is_deleted else text
    monkeypatch.setattr(Withdrawal, "_stop_without_units", Mock())
    with suppress(Unreachable):
        Withdrawal(cluster, inventory, Handover(receipt=RECEIPT), Path("cluster.toml")).run(start)
    assert (start.called, "kage unprotect app" in capsys.readouterr().err) == (is_deleted, not is_deleted)


@pytest.mark.parametrize("fails", [False, True])
def test_bare_mount_point_is_absent_until_the_installation_or_the_rollback(
    directory: Directory, *, fails: bool
) -> None:
    shutil.rmtree(target := Path(directory.target))
    target.mkdir()
    staged, cluster = replace(stage(directory), since_ns=1), Mock(me="a")
    (target / "job").touch()
    cluster.view.return_value = None
    handover = Handover(receipt=RECEIPT, directories=(staged,))
    withdrawal = Withdrawal(cluster, Mock(binds={"files": directory}), handover, Path("cluster.toml"))
    withdrawal._stop_resources(["files"])
    assert not target.exists()
    if fails:
        withdrawal._roll_back(restart=True)
    else:
        assert data.install(staged) == []
    assert ((target / "job").exists(), (target / "rows").exists()) == (True, not fails)
