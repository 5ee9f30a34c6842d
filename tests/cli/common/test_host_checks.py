"""Tests for the host checks of `kage check`, which exercise the arbiter, fencing and watchdog before they are
needed.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from agent.arbiters.cluster_identity import ClusterFingerprint
from agent.arbiters.factory import open_arbiter
from agent.aws.metadata import Machine
from agent.cli.common import host_checks
from agent.cli.main import main
from agent.comm import keys
from agent.config.schema.arbiter import DynamoDbParameters
from recovery_kits.contract import Finding
from recovery_kits.generic import GenericKit
from tests.aws_server import REGION, AwsServer, World
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.support.messages import shows
from tests.support.small_cluster import ALONE, cluster_toml

pytestmark = pytest.mark.slow

__all__ = ["aws_process", "aws_server", "only_loopback", "world"]

ARBITER = '[arbiter]\nkind = "dynamodb"\ntable = "kagemusha"\n'


class CheckRunner:
    """A runner for `kage check --node db-01`. `text` holds the output of the last run."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._directory, self._capsys, self.text = directory, capsys, ""
        keys.generate(directory / "key")

    def findings(self, tables: str = "", settings: str = "") -> list[str]:
        """Check a configuration with the extra `tables` and `settings`, and return each finding as `tag:
        problem`.
        """
        file, key = self._directory / "cluster.toml", self._directory / "key"
        text = cluster_toml(key=key, settings=settings)
        file.write_text(f'{text}\n[aws]\nregion = "{REGION}"\n{tables}')
        code = main(["check", str(file), "--node", "db-01"])
        text = self.text = self._capsys.readouterr().out
        found = [line.removeprefix("finding: ") for line in text.splitlines() if line.startswith("finding: ")]
        assert code == (1 if found else 0), text
        return found


@pytest.fixture
def checked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> CheckRunner:
    return CheckRunner(tmp_path, capsys)


def test_check_notes_script_that_standbys_do_not_probe_periodically(checked: CheckRunner) -> None:
    script = '[hierarchy.app.resource.shop]\nkit = "generic"\nid = "shop"\n'
    script += "".join(f'{key} = "/bin/true"\n' for key in ("restore", "remove", "quick_check"))
    assert checked.findings(script, 'quorum = "none"') == []
    (note,) = [line for line in checked.text.splitlines() if "probe_include" in line]
    assert note.startswith("note: ")
    assert "shop" in note
    assert "note: shop: not watched" in checked.text


def test_check_finds_missing_arbiter_table_and_cluster_name_collision(
    checked: CheckRunner, aws_server: AwsServer
) -> None:
    (found,) = checked.findings(ARBITER)
    assert found == "arbiter: GetItem: ResourceNotFoundException: Requested resource not found"
    with closing(aws_server.dynamodb()) as client:
        client.create_table(
            TableName="kagemusha",
            BillingMode="PAY_PER_REQUEST",
            AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
            KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        )
    assert checked.findings(ARBITER) == []

    async def register_other_cluster() -> None:
        """Register another cluster with the same name at the arbiter."""
        with closing(open_arbiter(table, "lab", region=REGION, dead_after_ms=30_000)) as arbiter:
            marks, version = await arbiter.read_fingerprints()
            its = ClusterFingerprint(("0badc0de",), {"app-1": ("10.9.0.1",)})
            await arbiter.write_fingerprints(marks.after_poll(its, settled=False), version)

    table = DynamoDbParameters(table="kagemusha")
    asyncio.run(register_other_cluster())
    (found,) = checked.findings(ARBITER)
    assert shows(found, "namesake-was", name="lab")
    assert "app-1 (10.9.0.1)" in found


def test_informational_kit_finding_is_printed_as_note(
    checked: CheckRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def tell(_kit: GenericKit) -> list[Finding]:
        return [Finding("it is old", "get a new one", note=True)]

    monkeypatch.setattr(GenericKit, "validate", tell)
    assert checked.findings(settings=ALONE) == []
    assert "note: script: it is old: get a new one" in checked.text


def test_missing_device_is_no_finding_if_dependency_provides_it(checked: CheckRunner, tmp_path: Path) -> None:
    volume = f"""
[hierarchy.app.resource.data]
kit = "filesystem"
device = "/dev/nowhere/data"
mount_point = "{tmp_path}"
"""
    below = """depends_on = ["group"]
[hierarchy.app.resource.group]
kit = "lvm"
group = "nowhere"
"""
    assert any("/dev/nowhere/data" in each for each in checked.findings(volume, ALONE))
    assert not any("/dev/nowhere/data" in each for each in checked.findings(volume + below, ALONE))
    assert "group will provide the missing item" in checked.text


def test_check_finds_programs_regardless_of_user_path(
    checked: CheckRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/usr/bin:/bin")  # This PATH excludes sbin, which contains findfs.
    volume = f"""
[hierarchy.app.resource.data]
kit = "filesystem"
device = "/no/disk"
mount_point = "{tmp_path}"
"""
    assert any("/no/disk" in each for each in checked.findings(volume, ALONE))


def test_check_validates_each_fencing_level_against_peers(
    checked: CheckRunner, world: World, tmp_path: Path
) -> None:
    own, other = (world.node(node).instance_id for node in ("db-01", "db-02"))
    ec2 = '[fencing.level.stop]\npriority = 1\nkind = "ec2"\nnode.db-01.instance = "{}"\n'.format
    tables = f'{ec2(own)}node.db-02.instance = "{other}"\n'
    assert checked.findings(tables, ALONE) == []
    tables = f'{ec2(own)}node.db-02.instance = "i-0123456789abcdef0"\n'
    power = (
        f'[fencing.level.power]\npriority = 2\nkind = "agent"\nagent = "{tmp_path}/fence_gone"\n'
        'node.db-01.options = ["plug=1"]\nnode.db-02.options = ["plug=2"]\n'
    )
    stop, gone = checked.findings(tables + power, ALONE)
    assert stop.startswith("fencing stop: db-02: i-0123456789abcdef0: ")
    assert gone == f"fencing power: db-02: the fence agent {tmp_path}/fence_gone is not installed"


def test_check_finds_fencing_level_that_names_another_instance_for_this_node(
    checked: CheckRunner, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    configured, other = (world.node(node).instance_id for node in ("db-01", "db-02"))
    tables = (
        '[fencing.level.stop]\npriority = 1\nkind = "ec2"\n'
        f'node.db-01.instance = "{configured}"\nnode.db-02.instance = "{other}"\n'
    )

    def findings_on(instance: str) -> list[str]:
        machine = Machine(instance_id=instance, region=REGION, availability_zone=f"{REGION}a", interfaces={})
        monkeypatch.setattr("agent.aws.session.read_machine", lambda _timeout_s: machine)
        return checked.findings(tables, ALONE)

    assert findings_on(configured) == []
    (replaced,) = findings_on("i-0123456789abcdef0")
    assert replaced.startswith("fencing stop: db-01 runs on i-0123456789abcdef0, ")
    assert configured in replaced


def test_check_finds_missing_watchdog_device(checked: CheckRunner, tmp_path: Path) -> None:
    table = '[watchdog]\ndevice = "{}"\n'.format
    assert checked.findings(table("/dev/null"), ALONE) == []
    (found,) = checked.findings(table(tmp_path / "watchdog"), ALONE)
    assert found == f"watchdog: there is no watchdog device at {tmp_path / 'watchdog'}"


def test_check_finds_ports_held_by_another_user(checked: CheckRunner, taken: int) -> None:
    path, console = checked.findings(settings=f"{ALONE}\nport = {taken}")
    assert path.startswith(f"comm_path.eni-0.db-01: port {taken} on 127.0.3.4 is in use by ")
    assert console.startswith(f"console: the console's sign-in port {taken} is in use by ")


@pytest.fixture
def listening() -> Iterator[int]:
    """Yield a port on 127.0.0.1 that accepts connections."""
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        yield server.getsockname()[1]


@pytest.fixture
def refusing() -> Iterator[int]:
    """Yield a port on 127.0.0.1 that refuses connections. The port stays bound so that no other process can
    take it.
    """
    with closing(socket.socket()) as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


def test_check_connects_to_each_isolation_check_address(
    checked: CheckRunner, listening: int, refusing: int, only_loopback: None
) -> None:
    both = f'{ALONE}\nisolation_check = ["127.0.0.1:{listening}", "127.0.0.1:{refusing}"]'
    (found,) = checked.findings(settings=both)
    assert found == f"isolation_check: cannot connect to 127.0.0.1:{refusing} within 2 s"


def test_hung_check_is_reported_after_timeout(
    checked: CheckRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_checks, "CHECK_TIMEOUT_S", 0.5)
    hangs = tmp_path / "fence_hangs"
    hangs.write_text("#!/bin/sh\nexec sleep 600\n")
    hangs.chmod(0o755)
    power = (
        f'[fencing.level.power]\npriority = 1\nkind = "agent"\nagent = "{hangs}"\n'
        'node.db-01.options = ["plug=1"]\nnode.db-02.options = ["plug=2"]\n'
    )
    # On a busy host, other checks may time out as well.
    assert "fencing power: the check timed out after 0.5 s" in checked.findings(power, ALONE)


@pytest.mark.parametrize("error", [KeyError("port"), SystemExit(3)])
def test_defect_of_kit_is_a_finding(
    checked: CheckRunner, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    async def validate(_kit: object) -> None:
        raise error

    monkeypatch.setattr(GenericKit, "validate", validate)
    (found,) = checked.findings(settings=ALONE)
    assert found.endswith(f"cannot complete the check: the kit has a defect: {type(error).__name__}: {error}")
