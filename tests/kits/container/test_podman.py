"""Tests of the `container` kit with real Podman, in a private mount namespace.

The image is built from the host's shell.
"""

import asyncio
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from agent.core.enums import Health
from agent.process.runner import Runner
from recovery_kits.container import ContainerKit
from recovery_kits.container.engine import inspect_container
from recovery_kits.container.kit import ContainerParameters
from recovery_kits.contract import KitError, Site, Tools
from recovery_kits.testing import tools
from tests.kits.fakes import ScriptedRunner, command_failure
from tests.support.capabilities import CGROUPS, MOUNTS, program, require
from tests.support.commands import is_process_running
from tests.support.output import raises_with_output
from tests.support.waiting import wait_until

# Podman rejects a host that mounts both cgroup v1 and v2, so the namespace mounts only v2.
HOLD = """
mount --make-rprivate /
umount --lazy /sys/fs/cgroup || :
mount -t cgroup2 cgroup2 /sys/fs/cgroup
echo; exec sleep 600
"""
CONTAINERS = """
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
netns = "host"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
"""
STORAGE = """
[storage]
driver = "vfs"
graphroot = "{folder}/images"
runroot = "{folder}/run"
"""
SERVES = "trap 'exit 0' TERM; while :; do sleep 0.1; done"


class Podman:
    """A `run` tool that runs commands in the test's mount namespace, with private Podman storage."""

    def __init__(self, folder: Path, pid: int) -> None:
        self._run, self._enter = Runner(folder / "output"), ("nsenter", f"--target={pid}", "--mount", "--")
        self.forced = list[str]()  # The warnings about forced stops.
        self.tools: Tools = replace(
            tools(self), site=Site(runtime_dir=folder), report_forced_stop=self.forced.append
        )
        self._env = {"HOME": str(folder), "PATH": os.environ["PATH"]}
        for name, text in (("CONTAINERS_CONF", CONTAINERS), ("CONTAINERS_STORAGE_CONF", STORAGE)):
            file = folder / name
            file.write_text(text.format(folder=folder))
            self._env[name] = str(file)

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Run the command in the namespace through the agent's real runner."""
        return await self._run(*self._enter, *argv, env={**self._env, **(env or {})}, log=log)


@pytest.fixture
def podman(tmp_path: Path) -> Iterator[Podman]:
    """Yield a Podman with one image, and remove all of its containers after the test."""
    require(MOUNTS, CGROUPS, program("podman"))
    root = tmp_path / "image"
    for binary in ("/bin/sh", "/bin/sleep"):
        linked = subprocess.run(
            ["ldd", binary], check=True, capture_output=True, text=True, timeout=10
        ).stdout
        for file in (binary, *re.findall(r"/\S+", linked)):
            (root / file[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, root / file[1:])
    subprocess.run(["tar", "-C", root, "-cf", tmp_path / "image.tar", "."], check=True, timeout=30)
    with subprocess.Popen(["unshare", "--mount", "sh", "-ec", HOLD], stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"\n"
            run = Podman(tmp_path, holder.pid)
            asyncio.run(run("podman", "import", str(tmp_path / "image.tar"), "localhost/shop:7.1"))
            yield run
            asyncio.run(run("podman", "rm", "--all", "--force"))
        finally:
            holder.kill()


def test_podman_container_is_restored_recovered_and_removed(podman: Podman) -> None:
    def kit(script: str = SERVES) -> ContainerKit:
        parameters = ContainerParameters(
            name="shop",
            image="localhost/shop:7.1",
            command=("sh", "-c", script),
            check=("sh", "-c", "exit 0"),
        )
        return ContainerKit(parameters, podman.tools)

    def pid() -> int:
        state = asyncio.run(inspect_container(podman, "podman", "shop"))
        return state.pid if state else 0

    assert asyncio.run(kit().quick_check()).why == "the container shop does not exist"
    for _ in range(2):
        asyncio.run(kit().restore())
    assert asyncio.run(kit().quick_check()).health is Health.OK

    first = pid()
    told = asyncio.run(podman("podman", "inspect", "--format", "{{.State.ConmonPid}}", "shop"))
    os.kill(int(told), signal.SIGKILL)  # Without conmon, Podman does not learn that the container exited.
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: not is_process_running(first))
    assert (
        asyncio.run(kit().quick_check()).why
        == "shop: the engine reports the container as running, but its process no longer exists"
    )
    asyncio.run(kit().recover())
    assert pid() not in {0, first}

    for _ in range(2):
        asyncio.run(kit().remove())
        assert pid() == 0
    with raises_with_output(KitError, "no such table", match="the container exited with code 3"):
        asyncio.run(kit("echo no such table; exit 3").restore())
    asyncio.run(kit().force_remove())
    assert pid() == 0


def test_restore_succeeds_despite_orphaned_name_in_storage(podman: Podman, tmp_path: Path) -> None:
    """A power loss between the updates of Podman's storage and its database leaves this state."""
    asyncio.run(podman("podman", "create", "--name=shop", "localhost/shop:7.1", "sh"))
    (listed,) = (*tmp_path.glob("images/libpod/bolt_state.db"), *tmp_path.glob("images/db.sql"))
    listed.unlink()
    parameters = ContainerParameters(name="shop", image="localhost/shop:7.1", command=("sh", "-c", SERVES))
    kit = ContainerKit(parameters, podman.tools)
    assert asyncio.run(kit.quick_check()).why == "the container shop does not exist"
    asyncio.run(kit.restore())
    assert asyncio.run(kit.quick_check()).health is Health.OK


def test_container_that_ignores_its_stop_signal_is_killed_with_warning(podman: Podman) -> None:
    parameters = ContainerParameters(
        name="shop", image="localhost/shop:7.1", command=("sleep", "600"), stop_within_ms=1_000
    )
    kit = ContainerKit(parameters, podman.tools)
    asyncio.run(kit.restore())
    asyncio.run(kit.remove())
    assert asyncio.run(inspect_container(podman, "podman", "shop")) is None
    (warning,) = podman.forced
    assert "after its stop signal" in warning

    asyncio.run(kit.restore())
    (pid,) = kit.processes()
    broken = ScriptedRunner()
    broken.respond("podman", response=command_failure("podman", code=125))
    without_engine = ContainerKit(parameters, replace(podman.tools, run=broken))
    assert asyncio.run(without_engine.quick_check()).health is Health.UNKNOWN
    asyncio.run(without_engine.force_remove())
    assert not is_process_running(pid)
    assert asyncio.run(without_engine.quick_check()).health is Health.FAILED


def test_image_is_identified_by_its_id_and_not_by_its_tag(podman: Podman, tmp_path: Path) -> None:
    image = "localhost/shop:7.1"
    kit = ContainerKit(
        ContainerParameters(name="shop", image=image, command=("sh", "-c", SERVES)), tools(podman)
    )
    asyncio.run(kit.restore())
    running = asyncio.run(kit.takeover_needs()).identity
    assert asyncio.run(kit.standby_identity()) == running
    asyncio.run(podman("podman", "import", "--change=ENV=BUILD=2", str(tmp_path / "image.tar"), image))
    assert asyncio.run(kit.takeover_needs()).identity == running
    retagged = asyncio.run(kit.standby_identity())
    assert [name for name in running if retagged[name] != running[name]] == [f"the ID of the image {image}"]
