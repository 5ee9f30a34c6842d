"""Harness for the `filesystem` kit's scenarios: a mount point, devices, and processes that keep them busy."""

import subprocess
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path

from agent.core.enums import Health
from agent.process.runner import Runner
from recovery_kits.contract import KitError
from recovery_kits.filesystem import FilesystemKit
from recovery_kits.filesystem.device import FilesystemParameters
from recovery_kits.filesystem.mounts import read_mounts, top_mount
from recovery_kits.testing import tools

# A holder that ignores SIGTERM. It uses exec because a child would also be a holder, and the shell would
# print its exit.
IGNORES_SIGTERM = "trap '' TERM; echo; exec sleep 600"
Scenario = Callable[["MountSandbox"], Coroutine[None, None, None]]
SCENARIOS: dict[str, Scenario] = {}


def scenario(body: Scenario) -> Scenario:
    """Register a scenario so that in_namespace.py and test_real.py can run it."""
    SCENARIOS[body.__name__] = body
    return body


class MountSandbox:
    """The environment of one scenario: a mount point, factories for devices and kits, and the kit's log
    lines.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self.mount_point = folder, folder / "point"
        self.mount_point.mkdir()
        self.run = Runner(folder / "output", grace_ms=200, abandon_ms=500)
        self.lines: list[str] = []

    def kit(
        self, device: str, type_: str = "auto", options: str = "defaults", **others: object
    ) -> FilesystemKit:
        """Create a kit for `device`. By default, processes that hold the mount get only 300 ms to exit."""
        parameters = FilesystemParameters(
            device=device,
            mount_point=self.mount_point,
            type=type_,
            options=options,
            **({"holders_grace_ms": 300} | others),  # type: ignore[arg-type]
        )
        return FilesystemKit(parameters, tools(self.run, self.lines.append))

    def tmpfs(self, options: str = "size=1m", **others: object) -> FilesystemKit:
        """Create a kit for a small tmpfs."""
        return self.kit("tmpfs", "tmpfs", options, **others)

    @contextmanager
    def ext4(self, label: str = "kagetest") -> Iterator[str]:
        """Yield a loop device with an ext4 filesystem, and detach it afterwards."""
        image = self.image(label)
        loop = sh("losetup", "--find", "--show", str(image)).strip()
        try:
            yield loop
        finally:
            sh("losetup", "--detach", loop)

    def image(self, label: str = "kagetest") -> Path:
        """Create an image file with an ext4 filesystem."""
        image = self.folder / "image"
        with image.open("wb") as file:
            file.truncate(16 << 20)
        sh("mkfs.ext4", "-q", "-L", label, str(image))
        return image

    @property
    def mounted(self) -> bool:
        """Return whether anything is mounted on the mount point."""
        return top_mount(read_mounts(), str(self.mount_point)) is not None

    @contextmanager
    def holder(self, script: str, cwd: Path | None = None) -> Iterator[subprocess.Popen[bytes]]:
        """Start a shell script in the mount point, yield its process once it has printed a line, and then
        kill it.
        """
        with subprocess.Popen(
            ["sh", "-c", script], cwd=cwd or self.mount_point, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            process.stdout.readline()
            try:
                yield process
            finally:
                process.kill()


def sh(*argv: str) -> str:
    """Run a command synchronously and return its stdout."""
    return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=30).stdout


def libc_path() -> str:
    """Return the path of libc, a library that any program can preload."""
    words = Path("/proc/self/maps").read_text().split()
    return next(word for word in words if "/libc.so" in word or "/libc-" in word)


async def expect_kit_error(action: Awaitable[None]) -> str:
    """Await an action that must raise `KitError`, and return the error's text."""
    try:
        await action
    except KitError as problem:
        return str(problem)
    raise AssertionError("it went through")


async def assert_actions_are_idempotent(place: MountSandbox, kit: FilesystemKit) -> None:
    """Assert that each action of the kit is idempotent and that the quick check reflects its result."""
    for action, expect_mounted in (("restore", True), ("recover", True), ("remove", False)):
        for _ in range(2):
            await getattr(kit, action)()
            assert place.mounted is expect_mounted, action
            check = await kit.quick_check()
            assert check.health is (Health.OK if expect_mounted else Health.FAILED), check
    await kit.restore()
    assert list(place.mount_point.glob(".kage*")) == []  # The quick check leaves no files behind.
    for _ in range(2):
        await kit.force_remove()
        assert not place.mounted
