"""Tests the verification of a takeover: where the data lies, and which files a standby must have."""

import asyncio
import os
import pwd
import random
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from agent.cli.main import main
from agent.comm import keys
from agent.config.load import parse
from agent.core.ids import NodeId, Tag
from agent.executor.factory import KitFactory
from agent.executor.starts import data_placement
from agent.executor.starts.data_placement import Placement, StorageMap, links_of, resolve
from agent.executor.starts.preflight import preflight_problems
from agent.executor.starts.takeover import Expectations, TakeoverVerifier
from agent.process.runner import Runner
from agent.readiness.comparison.file_rules import ABSENT
from agent.readiness.comparison.fingerprint import HostFacts
from recovery_kits.contract import DataPath, Kit, NeededFile, Same
from recovery_kits.filesystem import validation
from recovery_kits.filesystem.device import Device, FilesystemParameters
from recovery_kits.filesystem.identity import source_identity
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.registry import kits
from tests.kits.fakes import ScriptedRunner
from tests.support.capabilities import needs, program
from tests.support.small_cluster import SCRIPT, cluster_toml

DB, USER = Tag("db"), pwd.getpwuid(os.geteuid()).pw_name
SHARE = 'device = "server:/data"\ntype = "nfs"'
DISK = 'device = "/dev/sdz"'


def config_text(home: Path, storage: str = SHARE, depends_on: str = '["fs"]') -> str:
    """Return a configuration with a database whose data is in the filesystem at `home`/mnt."""
    database = f'kit = "postgresql"\ndata = "{home}/mnt/db"\ndepends_on = {depends_on}\n'
    filesystem = f'[hierarchy.app.resource.fs]\nkit = "filesystem"\nmount_point = "{home}/mnt"\n{storage}\n'
    return cluster_toml(database + filesystem, tag=DB, key=home / "key")


def storage_map(home: Path, text: str, unverified: Sequence[Path] = ()) -> StorageMap:
    """Return the storage map of the database in a configuration."""
    config = parse(text, home / "cluster.toml", kits())
    factory = KitFactory(NodeId("db-01"), config, home)
    try:
        return StorageMap(config.cluster, factory.make(config), DB, unverified)
    finally:
        factory.close()


def place(storage: StorageMap, path: Path) -> Placement:
    """Check the placement of one data directory."""
    return storage.check([DataPath(path, "the data")])


@pytest.mark.parametrize(
    ("storage", "depends_on", "fault", "shared"),
    [
        (SHARE, '["fs"]', "", {"fs"}),
        (DISK, '["fs"]', "", {"fs"}),
        (f'{DISK}\ndepends_on = ["disk"]\n[hierarchy.app.resource.disk]\n{SCRIPT}', '["fs"]', "", set()),
        (SHARE, "[]", "", {"fs"}),
        (f"{SHARE}\nfailover = false", "[]", "which db does not depend on", set()),
        ('device = "none"\ntype = "tmpfs"', '["fs"]', "stored in memory", set()),
        ('device = "/etc"\noptions = "bind"', '["fs"]', "on this node's system disk", set()),
    ],
)
def test_data_follows_the_service_only_on_a_durable_dependency(
    tmp_path: Path, storage: str, depends_on: str, fault: str, shared: set[str]
) -> None:
    placement = place(storage_map(tmp_path, config_text(tmp_path, storage, depends_on)), tmp_path / "mnt/db")
    assert [fault in finding.problem for finding in placement.findings] == ([True] if fault else [])
    assert placement.shared == shared


def test_link_out_of_the_storage_is_reported_unless_it_is_unverified(tmp_path: Path) -> None:
    (tmp_path / "mnt").mkdir()
    (wal := tmp_path / "mnt/wal").symlink_to("../local/wal")
    (finding,) = place(storage_map(tmp_path, config_text(tmp_path)), wal).findings
    assert f"which leads to {tmp_path}/local/wal, is not on storage that follows" in finding.problem
    assert place(storage_map(tmp_path, config_text(tmp_path), [tmp_path / "local"]), wal).findings == []


def test_foreign_mount_inside_the_data_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nested = Mount("8:1", "/", f"{tmp_path}/mnt/db/wal", read_only=False, type="ext4", source="/dev/sda1")
    monkeypatch.setattr(data_placement, "read_mounts", lambda: [nested])
    (finding,) = place(storage_map(tmp_path, config_text(tmp_path)), tmp_path / "mnt/db").findings
    assert nested.mount_point in finding.problem


def test_standby_is_asked_only_about_paths_that_it_can_see(tmp_path: Path) -> None:
    (tmp_path / "mnt").mkdir()
    (tmp_path / "mnt/key").symlink_to(tmp_path / "host/key")
    (tmp_path / "alias").symlink_to("mnt")
    storage = storage_map(tmp_path, config_text(tmp_path))
    assert storage.on_standby(tmp_path / "alias/db/server.conf") is None
    assert storage.on_standby(tmp_path / "alias/key") == tmp_path / "host/key"
    assert place(storage, tmp_path / "alias/db").host_links == [tmp_path / "alias"]


@pytest.mark.parametrize("seed", range(3))
def test_following_links_agrees_with_realpath(tmp_path: Path, seed: int) -> None:
    rng, names = random.Random(seed), ["d"]
    (tmp_path / "d").mkdir()
    for name in "abcefg":  # A link leads only to earlier entries, so there is no loop.
        (tmp_path / name).symlink_to(rng.choice(["", f"{tmp_path}/", "d/../"]) + rng.choice(names))
        names.append(name)
        links = links_of(tmp_path / name / "file")
        assert links[0].path == tmp_path / name
        assert Path(os.path.normpath(links[-1].result)) == resolve(tmp_path / name / "file")
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="Too many levels"):
        links_of(tmp_path / "loop")


def test_check_reports_unprotected_data_but_the_configuration_can_be_applied(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    keys.generate(tmp_path / "key")
    text = cluster_toml(f'kit = "postgresql"\ndata = "{tmp_path}/db"\n', tag=DB, key=tmp_path / "key")
    exempt = text.replace("[hierarchy.app]\n", f'[hierarchy.app]\nunverified_paths = ["{tmp_path}/db"]\n')
    for version, is_reported in ((text, True), (exempt, False)):
        (tmp_path / "cluster.toml").write_text(version)
        main(["check", str(tmp_path / "cluster.toml"), "--node", "db-01"])
        assert (
            f"finding: db: the data directory {tmp_path}/db is not on" in capsys.readouterr().out
        ) is is_reported
    config = parse(text, tmp_path / "cluster.toml", kits())
    factory = KitFactory(NodeId("db-01"), config, tmp_path)
    assert asyncio.run(preflight_problems(config.cluster, factory.make(config), [DB], ())) == []
    factory.close()


@pytest.mark.parametrize("gets_data", [False, True])
def test_standby_may_lack_the_database_only_if_a_dependency_brings_it(
    tmp_path: Path, gets_data: bool
) -> None:
    verifier, expected = TakeoverVerifier(Runner(tmp_path)), Expectations(identity={"the ID": "7"})
    found = asyncio.run(verifier.verify({}, DB, expected, "db-01", gets_data=gets_data))
    problems = [] if gets_data else ["the ID differs: none on this standby, 7 on db-01"]
    assert [finding.problem for finding in found] == problems


@needs(program("openssl"))
def test_private_key_must_be_private_and_match_its_certificate(tmp_path: Path) -> None:
    def problems(key: str) -> list[str]:
        needed = NeededFile(
            path=f"{tmp_path}/{key}.key", why="TLS", user=USER, private=True, certificate=f"{tmp_path}/a.crt"
        )
        verifier, no_kits = TakeoverVerifier(Runner(tmp_path / "output")), dict[Tag, Kit[Any]]()
        found = asyncio.run(verifier.verify(no_kits, DB, Expectations(files=[needed]), "db-01"))
        return [finding.problem.partition("TLS, ")[2] for finding in found]

    for name in "ab":
        options = f"-x509 -newkey ed25519 -nodes -subj /CN=db -keyout {name}.key -out {name}.crt"
        subprocess.run(["openssl", "req", *options.split()], cwd=tmp_path, check=True, timeout=60)
    assert problems("a") == []
    assert problems("b") == [f"is not the key of {tmp_path}/a.crt on this standby"]
    assert problems("c") == ["is missing on this standby"]
    (tmp_path / "a.key").chmod(0o644)
    assert problems("a") == ["is accessible to other users on this standby"]


def test_locale_is_found_under_either_spelling(tmp_path: Path) -> None:
    items = [Same("locale", name) for name in ("C.UTF-8", "C.utf8", "xx_XX.UTF-8")]
    values = asyncio.run(HostFacts(Runner(tmp_path / "output")).fingerprints(items))
    assert [values[item] == ABSENT for item in items] == [False, False, True]


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FilesystemParameters:
    """Provide the parameters of a filesystem on a block device that appears to exist."""

    async def find(*_: object) -> Any:
        return type("Found", (), {"found": True, "path": "/dev/sdz"})

    monkeypatch.setattr(Device, "find", find)
    monkeypatch.setattr(validation, "_is_block_device", lambda _path: True)
    return FilesystemParameters(device="/dev/sdz", mount_point=tmp_path, type="xfs")


def test_disks_cloned_from_one_snapshot_have_different_identities(disk: FilesystemParameters) -> None:
    def identity(serial: str) -> str:
        run = ScriptedRunner()
        run.respond("blkid", response="0a3407de\n")
        run.respond("lsblk", response=f"\n{serial}\n")
        return asyncio.run(source_identity(disk, run))

    assert identity("vol01") == "UUID 0a3407de on disk vol01" != identity("vol02")


def test_missing_blkid_is_reported_without_blocking_a_change(
    disk: FilesystemParameters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "find_program", lambda name: None if name == "blkid" else name)
    (finding,) = asyncio.run(validation.findings(disk, ScriptedRunner()))
    assert (finding.problem, finding.certain) == ("required programs are not installed: blkid", False)
