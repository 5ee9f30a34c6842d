"""The SELinux labels of the files that the product creates, copies or replaces.

The labels are real attributes, and libselinux reads real rules, but this host loads no policy. The test in
tests/lab/test_selinux_labels.py has a kernel that enforces one.
"""

import asyncio
import ctypes.util
import errno
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.api.requests.files import FileState
from agent.backups.restore.copies import below
from agent.backups.restore.exchange import Exchange, Journal, Phase
from agent.backups.restore.inspection import Additions
from agent.backups.restore.layout import Layout
from agent.executor.starts.confinement import describe_unconfined
from agent.executor.starts.restore_gate import WORK_DIRECTORY
from agent.guided.hosts import directories
from agent.guided.hosts.tree_copy import TreeCopy, differs
from agent.protect.data import context_mount, database
from agent.readiness.files import disk
from agent.system.files import file_labels, leftovers, selinux_policy
from agent.system.files.atomic_file import replace_file
from agent.system.processes import procfs
from recovery_kits.databases.server import make_directory
from recovery_kits.linux import selinux
from recovery_kits.registry import kits
from recovery_kits.testing import read_example
from tests.kits.fakes import ScriptedRunner
from tests.support.capabilities import MOUNTS, Requirement, needs
from tests.support.mountinfo import parse_mountinfo

LABELS = Requirement(
    "libselinux on a host that does not run SELinux",
    lambda: "" if ctypes.util.find_library("selinux") and not file_labels.is_enabled() else "unavailable",
    MOUNTS,  # Writing a security attribute takes the same capability.
)
pytestmark = needs(LABELS)

RULES = {
    "/.*": "default_t",
    "/www(/.*)?": "content_t",
    "/www/uploads(/.*)?": "writable_t",
    "/www/[^/]*\\.conf --": "config_t",
    "/mnt/[^/]* -d": "mnt_t",
    "/mnt/[^/]*/.*": None,
    "/leftovers(/.*)?": "var_lib_t",
}
FILE = FileState(user="root", group="root", mode=0o644)


def full(kind):
    return f"system_u:object_r:{kind}:s0"


def create(path, kind=None):
    """Create a file, or a directory if the name has no suffix, with a label of the type `kind`."""
    (path.parent if path.suffix else path).mkdir(parents=True, exist_ok=True)
    if path.suffix:
        path.write_text("old")
    if kind:
        os.setxattr(path, file_labels.ATTRIBUTE, f"{full(kind)}\0".encode())
    return path


def types(*paths):
    return [file_labels.type_of(file_labels.read_label(path)) for path in paths]


@pytest.fixture
def root(tmp_path, monkeypatch):
    lines = (f"{tmp_path}{rule} {full(kind) if kind else '<<none>>'}\n" for rule, kind in RULES.items())
    (tmp_path / "rules").write_text("".join(lines))
    monkeypatch.setattr(selinux_policy, "FILE_CONTEXTS", tmp_path / "rules")
    monkeypatch.setattr(file_labels, "is_enabled", lambda: True)
    monkeypatch.setattr(leftovers, "MAIN_DIRECTORY", tmp_path / "leftovers")
    return tmp_path


@pytest.fixture
def mount(root, monkeypatch):
    """Provide a directory that behaves as a mount with `context=` does."""
    point = create(root / "mnt/shop")
    getxattr, setxattr = os.getxattr, os.setxattr

    def is_fixed(path, name):
        return name == file_labels.ATTRIBUTE and Path(path).resolve().is_relative_to(point)

    def get(path, name, **options):
        return full("context_t").encode() if is_fixed(path, name) else getxattr(path, name, **options)

    def refuse(path, name, value, **options):
        if is_fixed(path, name):
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
        setxattr(path, name, value, **options)

    table = f"36 22 9:1 / {point} rw - xfs /dev/md1 rw,context={full('context_t')},attr2"
    monkeypatch.setattr(context_mount, "read_mounts", lambda: parse_mountinfo(table))
    monkeypatch.setattr(os, "getxattr", get)
    monkeypatch.setattr(os, "setxattr", refuse)
    return point


def test_replaced_file_keeps_its_label_and_a_new_public_one_gets_that_of_the_policy(root):
    paths = [create(root / "www/own.conf", "own_t"), root / "www/new.conf", root / "www/private.conf"]
    for path, mode in zip(paths, (0o600, 0o644, 0o600), strict=True):
        replace_file(path, b"new", mode=mode)
    assert types(*paths) == ["own_t", "config_t", ""]


def test_label_that_cannot_be_set_fails_no_write(root, monkeypatch, caplog):
    def deny(*_arguments, **_options):
        raise PermissionError(errno.EACCES, "denied")

    monkeypatch.setattr(os, "setxattr", deny)
    replace_file(root / "www/new.conf", b"new", mode=0o644)
    assert (root / "www/new.conf").read_text() == "new"
    assert f"cannot set the SELinux label of {root}/www/new.conf" in caplog.text


def test_missing_rules_leave_the_inherited_label(root):
    (root / "rules").unlink()
    file_labels.make_directories(root / "www")
    assert types(root / "www") == [""]


def test_host_without_selinux_reads_and_writes_no_label(tmp_path, monkeypatch):
    source = create(tmp_path / "source/page.html").parent
    for name in ("getxattr", "setxattr"):
        monkeypatch.delattr(os, name)
    monkeypatch.delattr(selinux_policy, "FileContexts")
    replace_file(tmp_path / "new.conf", b"new", mode=0o644)
    disk.write_file(tmp_path / "etc/new.conf", FILE, b"new", {str(tmp_path / "etc"): FILE})
    directories.make_mount_point(tmp_path / "point")
    TreeCopy(source, tmp_path / "copy", int, home=source).copy_idle()
    asyncio.run(selinux.label_new_filesystem(tmp_path, run := ScriptedRunner()))
    assert (run.calls, differs(source, tmp_path / "copy")) == ([], False)


@pytest.mark.parametrize("make", [directories.make_mount_point, lambda path: make_directory(path, "root")])
def test_only_new_directories_are_labelled(root, make):
    create(root / "www", "own_t")
    make(root / "www/uploads/2027")
    assert types(root / "www", root / "www/uploads", root / "www/uploads/2027") == [
        "own_t",
        "writable_t",
        "writable_t",
    ]


@pytest.mark.parametrize("name", ["", ".staged~"])
def test_copied_setting_gets_the_label_of_its_final_path(root, name):
    (root / "link").symlink_to("www")
    disk.write_file(root / "www/new.conf", FILE, b"new", {str(root / "www"): FILE}, name=name)
    assert types(root / "www", root / "www" / (name or "new.conf")) == ["content_t", "config_t"]
    disk.write_file(root / "link/other.conf", FILE, b"new", {}, name=name)
    assert types(root / "www" / (name or "other.conf")) == ["config_t"]


def test_copied_setting_and_its_backup_keep_the_label_unless_the_type_of_file_changes(root):
    path = create(root / "www/own.conf", "own_t")
    backup = disk.back_up(path, FILE, b"old", root)
    disk.write_file(path, FILE, b"new", {})
    assert types(path, backup) == ["own_t", "own_t"]
    disk.write_file(path, FileState(user="root", group="root", link="other"), b"", {})
    assert types(path) == ["content_t"]


def test_copy_preserves_labels_and_takes_only_missing_ones_from_the_policy(root):
    source = create(root / "mnt/shop/pages", "own_t")
    create(source / "uploads/lost.png", "unlabeled_t")
    TreeCopy(source, copy := root / "copy", int, private=True, home=root / "www").copy_idle()
    assert types(copy, copy / "uploads", copy / "uploads/lost.png") == ["own_t", "writable_t", "writable_t"]


def test_copy_onto_a_context_mount_succeeds_and_counts_as_unchanged(root, mount):
    source = create(root / "www/page.html", "own_t").parent
    TreeCopy(source, mount / "pages", int).copy_idle()
    assert not differs(source, mount / "pages")


def test_copy_from_a_context_mount_keeps_its_label_but_a_rollback_restores_the_original_ones(root, mount):
    original = create(root / "www", "content_t")
    create(original / "page.html", "own_t")
    for name in ("page.html", "new.html"):
        create(mount / "pages" / name)
    TreeCopy(mount / "pages", copy := root / "copy", int, private=True, home=original).copy_idle()
    entries = (copy, copy / "page.html", copy / "new.html")
    assert types(*entries) == ["context_t"] * 3
    context_mount.restore_labels(mount, copy, original)
    assert types(*entries) == ["content_t", "own_t", "content_t"]


def test_label_that_only_a_mount_may_have_gives_way_to_that_of_the_policy(root, mount, monkeypatch):
    def deny_context(path, name, value, **options):
        if b"context_t" in value:
            raise PermissionError(errno.EACCES, "denied")
        setxattr(path, name, value, **options)

    setxattr = os.setxattr
    monkeypatch.setattr(os, "setxattr", deny_context)
    TreeCopy(create(mount / "pages"), root / "copy", int, home=root / "www").copy_idle()
    assert types(root / "copy") == ["content_t"]


def test_plan_names_only_the_directories_whose_label_a_context_mount_changes(root, mount):
    paths = [str(create(root / "db", "db_t")), str(create(root / "www", "context_t"))]
    (note,) = context_mount.describe(mount, paths)
    assert f"every file of {root}/db gets the SELinux label {full('context_t')}" in note
    assert context_mount.describe(root, paths) == []


@pytest.mark.parametrize(
    ("before", "has_changed", "after"),
    [
        ("var_lib_t", True, ["content_t", "writable_t"]),
        ("var_lib_t", False, ["var_lib_t", "var_lib_t"]),
        ("own_t", True, ["own_t", "var_lib_t"]),
    ],
)
def test_original_is_labelled_on_its_return_only_after_a_relabel(root, before, has_changed, after):
    (root / "leftovers").mkdir(mode=0o700)
    original = create(root / "leftovers/www", before)
    create(original / "uploads", "var_lib_t")
    create(original / "custom.html", "custom_t")
    os.utime(original.parent, (0, 0) if has_changed else None)  # The time at which the original arrived.
    directories.put_back(www := root / "www", original)
    assert types(www, www / "uploads", www / "custom.html") == [*after, "custom_t"]


@pytest.mark.parametrize(
    ("point", "is_bind", "command"),
    [
        ("mnt/shop", False, "restorecon {0}/mnt/shop"),
        ("www", True, "restorecon -R {0}/www"),
        ("mnt/shop/db", False, "chcon --reference={0}/mnt/shop {0}/mnt/shop/db"),
    ],
)
def test_remedy_works_without_a_rule_and_is_recursive_only_for_a_bind_mount(root, point, is_bind, command):
    assert f"`{command.format(root)}`" in selinux.label_note(str(root / point), is_bind=is_bind).remedy


@pytest.fixture
def exchange(root):
    mirror = create(root / "mnt/shop")
    binds = [(mirror / "pages", root / "www"), (mirror / "added", root / "www/uploads")]
    keys = {"filesystems": [], "users": [], "managed": [], "is_asynchronous": False}
    return Exchange(Layout(name="shop", me="db-01", roots={"shop-mirror": mirror}, binds=binds, **keys))


def test_restore_labels_what_has_no_label_for_the_path_at_which_the_service_uses_it(root, exchange):
    mirror = create(root / "mnt/shop", "own_t")
    create(below(root / "backup", mirror) / "pages/labelled.conf", "own_t")
    create(below(root / "backup", mirror) / "pages/bare.conf")
    added = Additions(paths=(str(mirror / "added"),))
    journal = exchange.save(Journal(backup="snap-1", from_cluster=None, kept="before-1", added=added))
    exchange.stage(root / "backup", len)
    exchange.replace_data(exchange.save(journal, phase=Phase.STOPPING), root / "backup", len)
    names = ("", "pages", "pages/labelled.conf", "pages/bare.conf", "added")
    expected = ["own_t", "content_t", "own_t", "config_t", "writable_t"]
    assert types(*(mirror / name for name in names)) == expected


def test_restore_labels_the_directories_of_a_new_filesystem(root, exchange):
    mirror = root / "mnt/shop"
    created = [create(mirror / name) for name in ("", "lost+found", WORK_DIRECTORY)]
    exchange.label_new_filesystems()
    assert types(*created) == ["mnt_t"] * 3


@pytest.mark.parametrize(
    ("kind", "entry", "expected"),
    [
        ("unlabeled_t", ".probe.tmp", "mnt_t"),
        ("unlabeled_t", "page.html", ""),
        ("own_t", ".probe.tmp", "own_t"),
    ],
)
def test_only_an_empty_filesystem_without_a_label_is_labelled(root, kind, entry, expected):
    async def run(program, *arguments, **_options):
        if program == "find":
            process = await asyncio.create_subprocess_exec(shutil.which(program), *arguments, stdout=-1)
            return (await process.communicate())[0].decode()
        if program == "chcon":
            file_labels.write_label(Path(arguments[-1]), arguments[-2] if ":" in arguments[-2] else None)
        return os.getxattr(arguments[-1], file_labels.ATTRIBUTE).decode()

    point = create(root / "mnt/shop", kind)
    create(point / "lost+found", "own_t")
    create(point / entry)
    asyncio.run(selinux.label_new_filesystem(point, run, ignored=[".probe.tmp"]))
    assert types(point, point / "lost+found", point / entry) == [expected, "own_t", ""]


@pytest.mark.parametrize(
    ("enforces", "context", "count"),
    [
        (True, "system_u:system_r:postgresql_t:s0\0", 1),
        (True, "system_u:system_r:unconfined_service_t:s0\0", 0),
        (False, "system_u:system_r:postgresql_t:s0\0", 0),
    ],
)
def test_plan_says_when_a_database_leaves_the_unit_that_confines_it(
    root, monkeypatch, enforces, context, count
):
    (create(root / "7/attr") / "current").write_text(context)
    monkeypatch.setattr(procfs, "ROOT", str(root))
    monkeypatch.setattr(selinux, "is_enforcing", lambda: enforces)
    monkeypatch.setattr(database, "host", SimpleNamespace(show_unit=lambda _: {"MainPID": "7"}))
    notes = database.describe_lost_confinement("postgresql.service")
    assert ["postgresql_t" in note for note in notes] == [True] * count


@pytest.mark.parametrize(("kit", "is_named"), [("haproxy", True), ("generic", True), ("systemd", False)])
def test_plan_names_the_resources_that_the_agent_starts_itself(monkeypatch, kit, is_named):
    config = read_example(kits()[kit])
    tags = [tag for tag, setup in config.resources.items() if setup.kit == kit]
    monkeypatch.setattr(selinux, "is_enforcing", lambda: False)
    assert describe_unconfined(config, "db-01", tags) == ""
    monkeypatch.setattr(selinux, "is_enforcing", lambda: True)
    assert (tags[0] in str(describe_unconfined(config, "db-01", tags))) is is_named
