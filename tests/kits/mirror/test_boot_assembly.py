"""Tests that the host does not assemble a mirror at boot, and still assembles its own arrays."""

import os
import subprocess
from pathlib import Path
from uuid import UUID

import pytest

from agent.api.requests.hosts import HostError
from agent.guided.hosts import mirror_setup
from recovery_kits.mirror import boot_assembly
from recovery_kits.mirror.boot_assembly import PLACEHOLDER, boot_notes
from recovery_kits.mirror.md.array import array_uuid
from recovery_kits.mirror.validation import assembly_findings

MIRROR = array_uuid("shop", "data")
OTHER_MIRROR = array_uuid("shop", "logs")
ROOT = UUID("1a1a1a1a-2b2b-2b2b-3c3c-3c3c4d4d4d4d")
STOCK = "HOMEHOST <system>\nMAILADDR root\n"
AS_RELEASED = f"{STOCK}AUTO -all\n"


def array_line(uuid: UUID) -> str:
    words = ":".join(uuid.hex[at : at + 8] for at in range(0, 32, 8))
    return f"ARRAY /dev/md/a{uuid.hex[:4]} metadata=1.2 UUID={words}\n"


class Host:
    """A Debian host with fake arrays, whose `mdadm` and `update-initramfs` are scripts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
        self.folder = folder
        self.conf = folder / "mdadm.conf"
        self.hook = folder / "hook"
        self.initramfs = folder / "initramfs"
        self.scan = folder / "scan"
        self.hook.touch()
        self.scan.touch()
        scripts = {"mdadm": f"cat {self.scan}", "update-initramfs": f"cp {self.conf} {self.initramfs}"}
        for name, script in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / name).chmod(0o755)
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        monkeypatch.setattr(boot_assembly, "_HOOK", self.hook)
        monkeypatch.setattr(boot_assembly, "SYS_BLOCK", folder)
        monkeypatch.setattr(mirror_setup, "_MDADM_CONFIGS", (self.conf, folder / "absent"))
        monkeypatch.setattr(mirror_setup, "_MDADM_DEFAULTS", folder / "absent")
        monkeypatch.setattr(mirror_setup, "assembly_findings", lambda *_: assembly_findings((self.conf,)))
        monkeypatch.setattr(mirror_setup, "find_program", lambda name: folder / name)
        monkeypatch.setattr(mirror_setup.system, "starts_at_boot", lambda _unit: False)
        monkeypatch.setattr(mirror_setup.system, "run", lambda *argv: self.shell(" ".join(argv)))

    def start(self, *arrays: UUID) -> None:
        for number, uuid in enumerate(arrays):
            (self.folder / f"md{number}/md/dev-vda").mkdir(parents=True)
            (self.folder / f"md{number}/md/uuid").write_text(f"{uuid}\n")
        self.scan.write_text("".join(map(array_line, arrays)))

    def append(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        with path.open("a") as file:
            file.write(text)
        return path

    def shell(self, command: str) -> None:
        subprocess.run(["sh", "-c", command], check=True, timeout=30)

    def notes(self) -> list:
        return boot_notes([self.conf], MIRROR, [MIRROR, OTHER_MIRROR])

    def follow_note(self) -> str:
        """Run the command of the only note twice, and return the mdadm.conf in the initramfs."""
        (note,) = self.notes()
        assert note.note
        assert not note.access
        for _ in range(2):
            self.shell(note.remedy.removeprefix("run "))
        assert self.notes() == []
        return self.initramfs.read_text()


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Host:
    return Host(monkeypatch, tmp_path)


@pytest.mark.parametrize("before", [STOCK, AS_RELEASED])
def test_protect_writes_a_file_that_the_initramfs_keeps(host: Host, before: str) -> None:
    host.conf.write_text(before)
    assert mirror_setup.needs_mdadm_change()
    mirror_setup.configure_mdadm()
    lines = host.initramfs.read_text().splitlines()
    assert (lines.count("AUTO -all"), lines.count(PLACEHOLDER)) == (1, 1)
    assert not mirror_setup.needs_mdadm_change()
    assert host.notes() == []


def test_protect_does_not_hide_an_unlisted_array_from_the_initramfs(host: Host) -> None:
    host.start(ROOT)
    host.conf.write_text(STOCK)
    with pytest.raises(HostError, match="own arrays may depend on automatic assembly") as refusal:
        mirror_setup.needs_mdadm_change()
    assert PLACEHOLDER not in repr(refusal.value.args)
    host.conf.write_text(AS_RELEASED)
    assert not mirror_setup.needs_mdadm_change()
    mirror_setup.configure_mdadm()
    assert host.conf.read_text() == AS_RELEASED


def test_advice_for_a_missing_auto_line_leaves_no_note(host: Host) -> None:
    host.conf.write_text(STOCK)
    (finding,) = assembly_findings((host.conf,))
    host.conf.write_text(AS_RELEASED)
    host.shell(finding.remedy.partition(", and run ")[2])
    assert host.notes() == []


def test_existing_node_gets_a_note_and_no_finding(host: Host) -> None:
    host.start(MIRROR, OTHER_MIRROR)
    host.conf.write_text(AS_RELEASED)
    assert assembly_findings((host.conf,)) == []
    assert set(host.follow_note().splitlines()) == {*AS_RELEASED.splitlines(), "", PLACEHOLDER}


def test_command_lists_the_hosts_own_arrays_once_and_no_mirror(host: Host) -> None:
    host.start(MIRROR, ROOT, OTHER_MIRROR)
    host.conf.write_text(AS_RELEASED)
    assert host.follow_note() == f"{AS_RELEASED}\n{PLACEHOLDER}\n{array_line(ROOT)}{PLACEHOLDER}\n"


@pytest.mark.parametrize("spell", [str, str.upper])
def test_line_for_the_mirror_is_replaced_and_other_lines_stay(host: Host, spell) -> None:
    host.conf.write_text(AS_RELEASED + spell(array_line(MIRROR)) + array_line(ROOT))
    assert "lists the mirror" in host.notes()[0].problem
    assert host.follow_note() == f"{AS_RELEASED}{PLACEHOLDER}\n{array_line(ROOT)}"


def test_harmless_lines_give_no_note(host: Host) -> None:
    ignored = f"ARRAY <ignore> UUID={MIRROR}\n"
    host.conf.write_text(f"{AS_RELEASED}# {array_line(MIRROR)}{ignored}")
    assert host.notes() == []


def test_host_without_debians_initramfs_needs_no_array_line(host: Host) -> None:
    host.hook.unlink()
    host.conf.write_text(AS_RELEASED)
    assert host.notes() == []
    assert not mirror_setup.needs_mdadm_change()


@pytest.mark.parametrize("arrays", [(MIRROR,), (MIRROR, ROOT)])
def test_command_does_not_extend_an_unterminated_auto_line(host: Host, arrays: tuple[UUID, ...]) -> None:
    host.start(*arrays)
    host.conf.write_text(AS_RELEASED.rstrip())
    assert "AUTO -all" in host.follow_note().splitlines()


@pytest.mark.parametrize(("array", "line"), [(ROOT, array_line(ROOT)), (MIRROR, f"{PLACEHOLDER}\n")])
def test_command_works_if_the_only_array_is_inactive(host: Host, array: UUID, line: str) -> None:
    host.start(UUID(int=0))  # md reads the UUID only when it starts an array.
    host.scan.write_text(f"INACTIVE-{array_line(array)}")
    host.conf.write_text(AS_RELEASED)
    assert host.follow_note() == f"{AS_RELEASED}\n{line}"


def test_command_adds_no_array_line_if_mdadm_fails(host: Host) -> None:
    host.start(ROOT)
    host.scan.unlink()
    host.conf.write_text(AS_RELEASED)
    host.shell(host.notes()[0].remedy.removeprefix("run "))
    assert "ARRAY" not in host.initramfs.read_text()


@pytest.mark.parametrize(
    ("name", "keyword", "listed"),
    [
        ("mdadm.conf", "array", ROOT),
        ("mdadm.conf", "ARR", ROOT),
        ("mdadm.conf.d/own.conf", "ARRAY", ROOT),
        ("mdadm.conf", "array", MIRROR),
    ],
)
def test_no_command_is_offered_that_would_list_the_root_twice_or_hide_it(
    host: Host, name: str, keyword: str, listed: UUID
) -> None:
    host.start(MIRROR, ROOT)
    host.conf.write_text(AS_RELEASED)
    file = host.append(name, array_line(listed).replace("ARRAY", keyword))
    (note,) = host.notes()
    assert note.note
    assert note.remedy.startswith("give each of this host's own arrays one line")
    assert f"has in {file}," in note.remedy


def test_mirror_is_removed_from_a_linked_file_in_the_directory(host: Host) -> None:
    host.conf.write_text(AS_RELEASED + array_line(ROOT))
    other = f"ARRAY /dev/md/0 name=own # It replaces {MIRROR}.\n"
    target = host.append("target", f'{other}arr /dev/md/data uuid="{MIRROR}"\n')
    (host.folder / "mdadm.conf.d").mkdir()
    (host.folder / "mdadm.conf.d/data.conf").symlink_to(target)
    host.follow_note()
    assert target.read_text() == f"{other}{PLACEHOLDER}\n"


def test_mirror_is_found_on_a_continuation_line(host: Host) -> None:
    host.conf.write_text(f"{AS_RELEASED}ARRAY /dev/md/data\n# Its identity:\n\tUUID={MIRROR}\n")
    (note,) = host.notes()
    assert note.remedy.startswith(f"replace all lines of the entry that has UUID={MIRROR}")


def test_second_file_is_read_unless_the_host_is_known_to_ignore_it(host: Host) -> None:
    host.conf.write_text(AS_RELEASED + array_line(ROOT))
    files = [host.conf, host.append("second.conf", AS_RELEASED + array_line(MIRROR))]
    assert boot_notes(files, MIRROR, [MIRROR]) == []
    host.hook.unlink()
    assert "second.conf lists the mirror" in boot_notes(files, MIRROR, [MIRROR])[0].problem


@pytest.mark.parametrize(
    ("line", "step"),
    [
        ("AUTO -all\r", "convert the file"),
        ("AUTO +1.2 -all", "put -all first"),
        ("AUTO yes -all", "put -all first"),
        ("AUTO +imsm # -all", "put -all first"),
        ("aut +all\nAUTO -all", "put -all first"),
    ],
)
def test_ineffective_auto_line_that_releases_accept_is_only_a_note(host: Host, line: str, step: str) -> None:
    host.conf.write_text(f"{line}\n{PLACEHOLDER}\n")
    assert assembly_findings((host.conf,)) == []
    (note,) = host.notes()
    assert note.note
    assert f"own arrays has an ARRAY line, then {step}" in note.remedy


@pytest.mark.parametrize("line", ["AUTO no", "aut -1", 'AUTO "-all"', "AUTO\n# Nothing:\n\n  -all"])
def test_other_spellings_of_the_auto_line_are_accepted(host: Host, line: str) -> None:
    host.conf.write_text(f"{line}\n{PLACEHOLDER}\n")
    assert assembly_findings((host.conf,)) + host.notes() == []


def test_advice_for_a_missing_auto_line_starts_with_the_hosts_own_arrays(host: Host) -> None:
    host.start(ROOT)
    host.conf.write_text(STOCK)
    (finding,) = assembly_findings((host.conf,))
    assert finding.remedy.startswith("make sure that each of this host's own arrays has an ARRAY line")


def test_protect_preserves_a_comment_that_is_not_utf_8(host: Host) -> None:
    comment = "# Geändert\n".encode("latin-1")
    host.conf.write_bytes(comment)
    assert mirror_setup.needs_mdadm_change()
    mirror_setup.configure_mdadm()
    assert host.conf.read_bytes().startswith(comment)
    assert not mirror_setup.needs_mdadm_change()
