"""Tests that a copy of a tree either is complete or fails, when its source changes or cannot be read."""

import errno
import os
import stat
import time
from unittest.mock import Mock

import pytest

from agent.guided.hosts import entry_copy, tree_copy
from agent.guided.hosts.tree_copy import TreeCopy, differs, merge
from agent.system.files import file_labels


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source/file").write_text("rows")
    return tmp_path / "source"


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"


def failing(number):
    return Mock(side_effect=OSError(number, os.strerror(number)))


def make_sparse(path):
    with path.open("wb") as file:
        file.write(b"rows")
        file.truncate(1 << 20)


def test_socket_is_neither_copied_nor_a_difference(source, target):
    os.mknod(source / "server.sock", stat.S_IFSOCK | 0o600)
    TreeCopy(source, target, lambda _: None).copy_idle()
    assert ([path.name for path in target.iterdir()], differs(source, target)) == (["file"], False)


def test_file_is_refused_as_a_source_and_the_target_is_kept(source, target):
    target.mkdir()
    (target / "earlier").touch()
    with pytest.raises(NotADirectoryError):
        TreeCopy(source / "file", target, lambda _: None).copy_idle()
    assert (target / "earlier").exists()


def test_file_that_vanishes_fails_only_the_last_pass(source, target):
    copy = TreeCopy(source, target, lambda _: (source / "file").unlink(missing_ok=True))
    copy.copy_live()
    (source / "file").touch()
    with pytest.raises(FileNotFoundError):
        copy.copy_idle()


def test_last_pass_fails_if_the_source_changes_after_a_file_was_copied(source, target):
    def write(_share):
        if (target / "file").exists():
            (source / "file").write_text("more rows")

    (source / "file").write_bytes(bytes(100_000))  # The progress is reported after this file.
    with pytest.raises(OSError, match="was modified while it was being copied"):
        TreeCopy(source, target, write).copy_idle()


def test_read_error_in_a_sparse_file_is_not_taken_for_a_hole(source, target, monkeypatch):
    make_sparse(source / "file")
    monkeypatch.setattr(os, "lseek", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output error"):
        TreeCopy(source, target, lambda _: None).copy_idle()


def test_live_pass_ends_if_a_sparse_file_is_truncated_while_it_is_read(source, target, monkeypatch):
    make_sparse(source / "file")
    copy = TreeCopy(source, target, lambda _: None)
    with monkeypatch.context() as patch:
        patch.setattr(os, "sendfile", Mock(side_effect=[0, AssertionError("read again after the end")]))
        copy.copy_live()
    (source / "file").write_text("shorter")
    copy.copy_idle()
    assert (target / "file").read_text() == "shorter"


def test_attributes_may_be_unsupported_but_not_unreadable(source, target, monkeypatch):
    monkeypatch.setattr(os, "listxattr", failing(errno.ENOTSUP))
    TreeCopy(source, target, lambda _: None).copy_idle()
    monkeypatch.setattr(os, "listxattr", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output error"):
        TreeCopy(source, target, lambda _: None).copy_idle()


@pytest.mark.parametrize(
    ("attribute", "has_selinux", "is_change"),
    [
        ("user.checksum", True, True),
        ("trusted.SGI_ACL_FILE", False, False),
        (file_labels.ATTRIBUTE, True, False),
        (file_labels.ATTRIBUTE, False, True),
    ],
)
def test_attribute_is_a_change_unless_the_filesystem_or_selinux_manages_it(
    source, target, monkeypatch, attribute, has_selinux, is_change
):
    TreeCopy(source, target, lambda _: None).copy_idle()
    monkeypatch.setattr(file_labels, "is_enabled", lambda: has_selinux)
    monkeypatch.setattr(os, "listxattr", lambda path, **_: [attribute] * (path == target / "file"))
    monkeypatch.setattr(os, "getxattr", lambda *_, **__: b"value")
    assert differs(source, target) == is_change


def test_forbidden_label_fails_the_copy_unless_it_is_that_of_a_mount(source, target, monkeypatch):
    def write_label(_path, label, **_):
        if label:
            raise PermissionError(errno.EACCES, "the policy forbids the label")

    monkeypatch.setattr(file_labels, "is_enabled", lambda: True)
    monkeypatch.setattr(file_labels, "read_label", lambda *_, **__: "system_u:object_r:nfs_t:s0")
    monkeypatch.setattr(file_labels, "write_label", write_label)
    monkeypatch.setattr(os, "listxattr", lambda *_, **__: [])
    TreeCopy(source, target, lambda _: None).copy_idle()
    monkeypatch.setattr(os, "listxattr", lambda *_, **__: [file_labels.ATTRIBUTE])
    with pytest.raises(PermissionError):
        TreeCopy(source, target, lambda _: None).copy_idle()


def test_merge_moves_nothing_if_a_link_has_the_name_of_a_directory(source, target, tmp_path):
    for directory in (source / "uploads", target, tmp_path / "foreign"):
        directory.mkdir()
    (source / "uploads/new").touch()
    (target / "uploads").symlink_to(tmp_path / "foreign")
    assert not merge(source, target, 0)
    assert ((source / "file").exists(), list((tmp_path / "foreign").iterdir())) == (True, [])


def test_recently_changed_file_is_copied_again_although_its_timestamp_is_the_same(
    source, target, monkeypatch
):
    copy = TreeCopy(source, target, lambda _: None)
    monkeypatch.setattr(time, "time_ns", lambda: (source / "file").stat().st_ctime_ns)
    copy.copy_live()
    monkeypatch.setattr(tree_copy, "copy_entry", copy_file := Mock(wraps=entry_copy.copy_entry))
    copy.copy_idle()
    assert copy_file.call_count == 1
