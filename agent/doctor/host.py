"""What this machine says of itself: read here, and decided about by pure functions below."""

from __future__ import annotations

import ctypes
import os
import socket
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from agent.config.model import Config
from agent.config.schema.fencing import AgentLevel
from agent.config.schema.notify import ScriptParameters
from agent.core.ids import NodeId
from agent.doctor.contract import DoctorVerdict, Untold, ok, problem, told, unknown
from agent.fencing import reset_scope as reach
from agent.fencing.reset_scope import ResetScope
from agent.fencing.self_fence import SYSRQ
from agent.system.programs import find_program

_TIME_ERROR = 5  # adjtimex(2)'s answer for a clock that nothing keeps right
_MODULES = ("/etc/modules", "/etc/modules-load.d", "/usr/lib/modules-load.d", "/run/modules-load.d")
_SYSTEMD = ("/usr/lib/systemd/system.conf", "/etc/systemd/system.conf", "/etc/systemd/system.conf.d")
_CONTAINERS = ("/.dockerenv", "/run/.containerenv")
_OFF = frozenset({"", "0", "off", "default"})
_SOFTDOG = "Software Watchdog"
_SOFTDOG_UNIT = "kagemusha-softdog.service"
_DENIED = ("/usr/lib/modprobe.d", "/lib/modprobe.d", "/run/modprobe.d", "/etc/modprobe.d")
_ENABLED = ("/etc/systemd/system", "/usr/lib/systemd/system", "/run/systemd/system")
_NETWORKS = ("/usr/lib/systemd/network", "/run/systemd/network", "/etc/systemd/network")
_NETWORKD = Path("/run/systemd/netif/links")  # what it knows of each link that it has seen, by number
_NM = ("/usr/lib/NetworkManager/conf.d", "/etc/NetworkManager/conf.d")
_KEEPS = frozenset({"yes", "true", "on", "1", "static"})


@dataclass(frozen=True, kw_only=True)
class File:
    """Who may write to a file or a folder, and run it."""

    owner: int
    mode: int

    @property
    def safe(self) -> bool:
        """Only its owner, root or this user, may write to it (or, in a sticky folder, to what is theirs)."""
        sticky = stat.S_ISDIR(self.mode) and self.mode & stat.S_ISVTX
        return self.owner in {0, os.geteuid()} and (not self.mode & 0o022 or bool(sticky))


@dataclass(frozen=True, kw_only=True)
class Host:
    """This machine as far as the checks need it."""

    synchronised: bool | Untold  # the clock
    configuration: Mapping[str, File] | Untold  # by path: see _files
    last_means: Mapping[str, bool]  # how it ends itself: path -> this process may use it
    reach: ResetScope  # what else would go down with it
    watchdogs: Mapping[str, str]  # "watchdog0" -> what the driver calls itself
    boot_modules: frozenset[str]  # loaded at every boot by configuration
    systemd_watchdog: str  # RuntimeWatchdogSec; "": not set
    in_container: bool
    networkd: Mapping[str, str] = field(
        default_factory=dict
    )  # links that it configures -> KeepConfiguration=
    network_manager: str = ""  # keep-configuration=; "": not set, which is yes
    console_open: tuple[str, ...] = ()  # files with the console's secrets that every user can read


def read_host(config: Config) -> Host:
    """Look; changes nothing, and raises nothing. Touches disks: not for the event loop."""
    means = Path(config.self_fence.command[0]) if config.self_fence.command else SYSRQ
    use = os.X_OK if config.self_fence.command else os.W_OK
    return Host(
        synchronised=_clock(),
        configuration=_files(config),
        last_means={str(means): os.access(means, use)},
        reach=reach.look(config.self_fence),
        watchdogs={
            each.parent.name: _text(each).strip() for each in Path("/sys/class/watchdog").glob("*/identity")
        },
        boot_modules=_boot_modules(map(Path, _MODULES), map(Path, _DENIED), map(Path, _ENABLED)),
        systemd_watchdog=_setting("Manager", "RuntimeWatchdogSec", map(Path, _SYSTEMD)),
        networkd=_networkd(_NETWORKD, [Path(each) for each in _NETWORKS]),
        network_manager=_setting("device*", "keep-configuration", map(Path, _NM)),
        in_container=any(Path(each).exists() for each in _CONTAINERS),
        console_open=tuple(str(each) for each in _console_secrets(config) if _open_to_all(each)),
    )


def clock(host: Host) -> Iterator[DoctorVerdict]:
    """AWS refuses what is signed five minutes off; logs of two nodes are read side by side."""
    if told(host.synchronised):
        yield ok("the kernel's clock is synchronised")
    else:
        yield problem(
            "nothing synchronises this machine's clock",
            "systemctl enable --now chronyd (chrony on Debian), with the server 169.254.169.123 on EC2",
        )


def configuration_file(host: Host) -> Iterator[DoctorVerdict]:
    """Whoever can write to cluster.toml or a program that it names, or replace it, acts as root.

    With passwords in it, reading it is for root alone, too.
    """
    unsafe = False
    for path, file in told(host.configuration).items():
        if not file.safe:
            unsafe = True
            yield problem(
                f"{path} can be changed by users other than root", f"chown root {path} && chmod go-w {path}"
            )
    for each in host.console_open:
        yield problem(
            f"{each} can be read by every user, and holds the console's secrets", f"chmod o= {each}"
        )
    if not unsafe:
        yield ok("only root can change the configuration and the programs of fencing and notices")


def last_means(host: Host) -> Iterator[DoctorVerdict]:
    """A node that lost its right to act must be able to end itself, and should end nothing else."""
    if host.reach.wrong:
        yield problem(
            host.reach.value,
            "set self_fence.command to a program that ends only the container; with CAP_SYS_BOOT, "
            "reboot(2) does that",
        )
        return
    if host.reach is ResetScope.UNKNOWN:
        yield unknown(host.reach.value, "if it is one, set self_fence.command")
    for path, usable in host.last_means.items():
        if usable:
            yield ok(f"{path} can be used")
        else:
            yield problem(
                f"{path} can't be used: this node couldn't fence itself",
                "run this as root; if you are root, find out why the file is missing, or set "
                "self_fence.command",
            )


def kept_addresses(config: Config, node: NodeId, host: Host) -> Iterator[DoctorVerdict]:
    """What configures the network leaves a virtual address alone; else clients wait until it is back."""
    devices = {
        setup.parameters[node].device
        for setup in config.resources.values()
        if setup.kit == "ip" and node in setup.parameters
    }
    taken = False
    for device in sorted(devices & host.networkd.keys()):
        if host.networkd[device].lower() not in _KEEPS:
            taken = True
            yield problem(
                f"systemd-networkd removes virtual addresses from {device} each time it configures it",
                "write KeepConfiguration=static under [Network] in a drop-in of the file that "
                f"`networkctl status {device}` names, then: networkctl reload",
            )
    if devices and host.network_manager.lower() in {"no", "false", "0"}:
        taken = True
        yield problem(
            "NetworkManager removes virtual addresses when it starts: keep-configuration=no",
            "delete that line from its configuration",
        )
    if devices and not taken:
        yield ok("the network's configuration doesn't remove virtual addresses")


def watchdog(config: Config, host: Host) -> Iterator[DoctorVerdict]:
    """The watchdog is there after the next boot as well, and nobody else's."""
    if config.watchdog is None:
        return
    name = config.watchdog.device.name if config.watchdog.device.name != "watchdog" else "watchdog0"
    identity = host.watchdogs.get(name)
    if identity is None:
        yield unknown(
            f"/sys/class/watchdog doesn't list {name}", "see what `kage check` says about the watchdog"
        )
    elif identity == _SOFTDOG and "softdog" not in host.boot_modules:
        yield problem(
            f"{name} is a softdog device, and softdog isn't loaded at the next boot",
            f"systemctl enable --now {_SOFTDOG_UNIT}",
        )
    else:
        yield ok(f"{name} is there at every boot ({identity})")
    if name == "watchdog0" and host.systemd_watchdog.lower() not in _OFF:
        yield problem(
            f"systemd uses {name}: RuntimeWatchdogSec={host.systemd_watchdog}",
            "set RuntimeWatchdogSec=off in /etc/systemd/system.conf and restart, or name another device",
        )


def _clock() -> bool | Untold:
    libc = ctypes.CDLL(None, use_errno=True)
    timex = ctypes.create_string_buffer(512)  # larger than struct timex; modes = 0: it only tells
    state = libc.adjtimex(timex)
    return Untold(f"adjtimex: {os.strerror(ctypes.get_errno())}") if state < 0 else state != _TIME_ERROR


def _files(config: Config) -> dict[str, File] | Untold:
    """The configuration, the programs of fencing and notices, and the folders above them."""
    try:
        paths = [config.source.resolve(strict=True), *(each.resolve() for each in _programs(config))]
        return {str(each): _file(each) for path in paths for each in (path, *path.parents)}
    except OSError as error:
        return Untold(f"{config.source}: {error.strerror}")


def _programs(config: Config) -> Iterator[Path]:
    """Those that are there and that no kit looks at; `kage check` says which are missing."""
    named = [*(config.self_fence.command or ())[:1]]
    named += [
        each.parameters.command[0] for each in config.notify if isinstance(each.parameters, ScriptParameters)
    ]
    for level in config.fencing_levels:
        if isinstance(level, AgentLevel):
            named += [target.agent for target in level.targets.values()]
    return (Path(found) for name in named if (found := find_program(name)))


def _console_secrets(config: Config) -> Iterator[Path]:
    """Where guessing at passwords begins, and what its browsers know it by."""
    if config.console is not None:
        yield config.source
        yield config.console.table.certificate_key


def _open_to_all(path: Path) -> bool:
    try:
        return bool(path.stat().st_mode & stat.S_IROTH)
    except OSError:  # `kage check` says what is missing
        return False


def _file(path: Path) -> File:
    status = path.stat()
    return File(owner=status.st_uid, mode=status.st_mode)


def _boot_modules(places: Iterator[Path], denied: Iterator[Path], units: Iterator[Path]) -> frozenset[str]:
    """What systemd-modules-load loads, which honours deny lists; softdog also where its unit is enabled."""
    names = {line.split()[0] for line in _lines(places)}
    words = [line.split() for line in _lines(denied)]
    names -= {each[1] for each in words if len(each) == 2 and each[0] == "blacklist"}
    enabled = any(each for place in units for each in place.glob(f"*.wants/{_SOFTDOG_UNIT}"))
    return frozenset(names | ({"softdog"} if enabled else set()))


def _lines(places: Iterator[Path]) -> list[str]:
    """Without blank ones and comments."""
    lines = [line.strip() for place in places for file in _confs(place) for line in _text(file).splitlines()]
    return [line for line in lines if line and line[0] not in "#;"]


def _networkd(links: Path, places: Sequence[Path]) -> dict[str, str]:
    """Each link that systemd-networkd configures, and whether it leaves others' addresses there alone."""
    found = {}
    for link in links.glob("*"):
        known = dict(line.partition("=")[::2] for line in _text(link).splitlines())
        if not (file := known.get("NETWORK_FILE")) or known.get("ADMIN_STATE") == "unmanaged":
            continue
        try:
            name = socket.if_indextoname(int(link.name))
        except (OSError, ValueError):  # it has gone since
            continue
        more = [place / f"{Path(file).name}.d" for place in places]
        found[name] = _setting("Network", "KeepConfiguration", iter((Path(file), *more)))
    return found


def _setting(section: str, key: str, places: Iterator[Path]) -> str:
    """The last value that is given in such a section: later files override earlier ones."""
    value = ""
    for file in (file for place in places for file in _confs(place)):
        inside = False
        for line in map(str.strip, _text(file).splitlines()):
            name, equals, given = line.partition("=")
            if line.startswith("["):
                inside = fnmatchcase(line, f"[[]{section}]")
            elif inside and equals and name.rstrip() == key:
                value = given.lstrip()
    return value


def _confs(place: Path) -> list[Path]:
    return sorted(place.glob("*.conf")) if place.is_dir() else [place]


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""  # not there, or not ours to read: it says nothing
