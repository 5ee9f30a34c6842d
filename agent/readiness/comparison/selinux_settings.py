"""Reads this host's SELinux settings from selinuxfs and the policy store, without starting a program.

Invariants:
- Nothing on the host is modified.
- A part that cannot be read is reported in `Settings.error`, and never looks like an empty setting.
"""

import bz2
import hashlib
import re
import struct
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.system.blocking import DiskRunner

ENFORCING = "enforcing"
PERMISSIVE = "permissive"
DISABLED = "disabled"
CONFIG = "/etc/selinux/config"
DISK_TIMEOUT_S = 3.0
_PACKAGED_PRIORITIES = frozenset({100, 200})  # The modules of the distribution, and of other packages.
_PORT = re.compile(r"portcon\s+(\w+)\s+(\d+(?:\s*-\s*\d+)?)\s+[^\s:]+:[^\s:]+:([^\s:]+).*")


class Module(msgspec.Struct, frozen=True):
    """A local policy module."""

    priority: int
    checksum: str  # the SHA-256 of its CIL, as in `semodule --list-modules --checksum`


class Store(msgspec.Struct, frozen=True, kw_only=True):
    """The persistent settings, which the next boot loads."""

    booleans: dict[str, bool] = {}
    ports: dict[str, str] = {}  # the local types, by a name such as "tcp-8081" or "udp-100-200"
    modules: dict[str, Module] = {}
    disabled_modules: list[str] = []


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The SELinux settings of one host."""

    mode: str = DISABLED  # "" if it is unknown
    boot_mode: str = DISABLED
    booleans: dict[str, bool] = {}  # the current values
    store: Store | None = None  # None if SELinux is disabled, or if there is an error
    error: str = ""

    def compute_digest(self) -> str:
        """Return a text that is equal for equal settings, and empty without SELinux."""
        if self.mode == DISABLED:
            return ""
        return hashlib.sha256(msgspec.json.encode(self, order="deterministic")).hexdigest()[:32]


class SettingsReader:
    """Reads the settings again only after they have changed."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._selinuxfs = root / "sys/fs/selinux"
        self._disk = DiskRunner(DISK_TIMEOUT_S)
        self._stamp: object = None
        self._settings: Settings | None = None

    async def read(self) -> Settings:
        """Return the current settings."""
        if self._settings is not None and self._settings.mode == DISABLED:
            return self._settings  # Only a reboot enables SELinux.
        try:
            return await self._disk.run(self._refresh)
        except OSError as error:
            return Settings(mode="", error=_describe(error))

    def _refresh(self) -> Settings:
        try:
            is_enforcing = (self._selinuxfs / "enforce").read_text().strip() == "1"
            if not is_enforcing:
                # A kernel can offer SELinux on a host that has no policy. `getenforce` calls that disabled.
                (self._root / CONFIG.removeprefix("/")).stat()
        except FileNotFoundError:
            self._settings = Settings()
            return self._settings
        mode = ENFORCING if is_enforcing else PERMISSIVE
        settings = Settings(mode=mode, boot_mode=mode)
        try:
            config = _read_assignments(self._root / CONFIG.removeprefix("/"))
            boot_mode = config.get("SELINUX", mode).lower()
            if boot_mode in {ENFORCING, PERMISSIVE, DISABLED}:
                settings = replace(settings, boot_mode=boot_mode)
            store = self._find_store(config.get("SELINUXTYPE", "targeted"))
            stamp = settings, self._read_stamp(store)
            if self._settings is not None and stamp == self._stamp:
                return self._settings
            settings = replace(settings, booleans=self._read_booleans())
            settings = replace(settings, store=_read_store(store, settings.booleans))
        except (OSError, ValueError) as error:
            return replace(settings, error=_describe(error))
        self._settings = settings
        self._stamp = stamp
        return settings

    def _find_store(self, policy: str) -> Path:
        path = self._root / "etc/selinux/semanage.conf"
        options = _read_assignments(path) if path.exists() else {}
        return self._root / options.get("store-root", "/var/lib/selinux").lstrip("/") / policy / "active"

    def _read_stamp(self, store: Path) -> object:
        """Return a value that changes with each boolean, each load of a policy and each commit to `store`."""
        with (self._selinuxfs / "status").open("rb", buffering=0) as status:
            counters = status.read(64)
        try:
            return counters, store, (store / "commit_num").stat().st_ctime_ns
        except OSError:
            return object()  # The current booleans can still be read.

    def _read_booleans(self) -> dict[str, bool]:
        # Each file has the current value, followed by the pending one.
        return {path.name: path.read_bytes()[:1] == b"1" for path in (self._selinuxfs / "booleans").iterdir()}


def _read_assignments(path: Path) -> dict[str, str]:
    pattern = r"""^[ \t]*([\w-]+)[ \t]*=[ \t]*["']?([^\s"'#]+)"""
    return dict(re.findall(pattern, path.read_text(errors="replace"), re.MULTILINE))


def _read_store(store: Path, booleans: Iterable[str]) -> Store:
    modules = dict[str, Module]()
    priorities = {int(path.name): path for path in (store / "modules").iterdir() if path.name.isdecimal()}
    for priority in sorted(priorities.keys() - _PACKAGED_PRIORITIES):  # The highest one takes effect.
        for path in priorities[priority].iterdir():
            modules[path.name] = Module(priority, _compute_checksum(path / "cil"))
    disabled = store / "modules/disabled"
    ports = store / "ports.local"
    return Store(
        booleans=find_boot_values((store / "policy.kern").read_bytes(), booleans),
        ports=parse_ports(ports.read_text(errors="replace")) if ports.exists() else {},
        modules=modules,
        disabled_modules=sorted(path.name for path in disabled.iterdir()) if disabled.exists() else [],
    )


def find_boot_values(policy: bytes, names: Iterable[str]) -> dict[str, bool]:
    """Return the values of those booleans `names` that a binary policy has.

    The store's booleans.local would lack the defaults. In the policy, a boolean's record ends with its state,
    the length of its name and the name (`cond_write_bool` in libsepol).
    """
    values = dict[str, bool]()
    for name in names:
        encoded = name.encode()
        ending = struct.pack("<I", len(encoded)) + encoded
        offset = policy.find(ending)
        if offset >= 4 and (state := int.from_bytes(policy[offset - 4 : offset], "little")) <= 1:
            values[name] = bool(state)
    return values


def parse_ports(text: str) -> dict[str, str]:
    """Return the types in a store's ports.local. Raise ValueError for a line that is not understood."""
    ports = dict[str, str]()
    for line in map(str.strip, text.splitlines()):
        if match := _PORT.fullmatch(line):
            ports[f"{match[1]}-{''.join(match[2].split())}"] = match[3]
        elif line and not line.startswith("#"):
            raise ValueError(f"ports.local has the unexpected line {line[:80]!r}")
    return ports


def _compute_checksum(path: Path) -> str:
    content = path.read_bytes()
    return hashlib.sha256(bz2.decompress(content) if content.startswith(b"BZh") else content).hexdigest()


def _describe(error: OSError | ValueError) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error)
