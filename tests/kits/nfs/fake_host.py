"""A fake host for the `nfs` kit, which models exports, nfsd threads, daemons and mounts."""

from collections.abc import Callable, Mapping
from pathlib import Path

from recovery_kits.contract import CommandFailed
from recovery_kits.filesystem.mounts import Mount
from recovery_kits.linux.processes import Process, ProcessFilter


def mount(point: str, type_: str) -> Mount:
    """Build a mount table entry with the given mount point and filesystem type."""
    return Mount("8:1", "/", point, read_only=False, type=type_, source=type_)


def _listed_name(export: str) -> str:
    client, _, path = export.replace("/link", "/target").rpartition(":")  # exportfs resolves symbolic links.
    return f"{path}  {client.replace('[', '').replace(']', '')}"


class FakeNfsHost:
    """A fake `run` tool that applies the kit's commands to a model of one host's kernel and NFS daemons."""

    def __init__(self, runtime_dir: Path) -> None:
        self.runtime_dir = runtime_dir
        self.mounts = [mount("/", "ext4"), mount("/mnt/DIR1", "xfs")]
        self.exports: dict[str, str] = {}  # path and client -> options
        self.threads = 0
        self.processes: list[Process] = []
        self.scope = ""
        self.tracked = False
        self.finds_tracker = True  # If False, the kernel always times out waiting for nfsdcld.
        self.enabled = False  # Whether the distribution's NFS server is enabled at boot.
        self.refused: dict[str, str] = {}  # Maps each failing program to its error output.
        self.commands: list[tuple[str, ...]] = []
        self._pid = 100

    async def __call__(
        self, *argv: str, env: Mapping[str, str] | None = None, log: Callable[[str], None] | None = None
    ) -> str:
        """Record the command and apply it to the model."""
        self.commands.append(argv)
        if (output := self.refused.get(argv[0])) is not None:
            raise CommandFailed(argv, 1, output)
        return self._exportfs(*argv[1:]) if argv[0] == "exportfs" else self._execute(argv)

    def _exportfs(self, *arguments: str) -> str:
        match arguments:
            case ("-s",):
                return "".join(f"{target}({options})\n" for target, options in self.exports.items())
            case ("-au",):
                self.exports.clear()
            case ("-i", "-o", options, export):
                if "misspelt" in options:
                    raise CommandFailed(("exportfs", *arguments), 1, 'unknown keyword "misspelt"')
                self.exports[_listed_name(export)] = options
            case ("-u", export):
                del self.exports[_listed_name(export)]
            case _:
                assert arguments == ("-f",)
        return ""

    def _execute(self, argv: tuple[str, ...]) -> str:
        match argv:
            case ("modprobe" | "mkdir", *_):
                pass
            case ("mount", "-t", type_, _, point):
                assert type_ not in {mounted.type for mounted in self.mounts}
                self.mounts.append(mount(point, type_))
            case ("nfsdcld", "-p", _, "-s", _) | (
                "rpc.mountd",
                "--no-nfs-version",
                "2",
                "--no-nfs-version",
                "3",
            ):
                self._pid += 1
                self.processes.append(Process(self._pid, argv))
            case ("cat", "/proc/fs/nfsd/threads"):
                return f"{self.threads}\n"
            case ("unshare", "--uts", "--", "sh", "-c", _, scope, "rpc.nfsd", *_, number):
                self.threads, self.scope = int(number), scope
                self.tracked = self.finds_tracker and self.is_running("nfsdcld")
            case ("rpc.nfsd", "0"):
                self.threads, self.tracked = 0, False
            case ("systemctl", "is-enabled", *_):
                if not self.enabled:
                    raise CommandFailed(argv, 1, "disabled")
                return "enabled\n"
            case _:
                raise AssertionError(f"unexpected command: {argv}")
        return ""

    def is_running(self, name: str) -> bool:
        """Return whether a program with this name is running."""
        return any(process.argv[0] == name for process in self.processes)

    def running(self, name: str, fits: ProcessFilter) -> list[Process]:
        """Return the matching processes, in place of the kit's real process lookup."""
        return [process for process in self.processes if process.argv[0] == name and fits(process)]

    def end(self, name: str, fits: ProcessFilter, limit_s: float) -> None:
        """Stop the matching processes, in place of the kit's real process termination."""
        assert limit_s > 0
        ended = self.running(name, fits)
        assert not (ended and name == "nfsdcld" and self.threads), "the server would lose what it must know"
        self.processes = [process for process in self.processes if process not in ended]
