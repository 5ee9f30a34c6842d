"""The ways in which a standby is damaged, their repair, and the seeded choice among them."""

import hashlib
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

from tests.apps.hierarchy import Hierarchy
from tests.apps.observer import Observation
from tests.apps.site import OWNER, ROOT_DISK, STANDBY, Site, StepError

# The share of each group among the damages. Without groups, nearly all would be to an application's code.
GROUPS = ("setting", "host", "setting", "code", "setting")
FILE_KINDS = ("remove", "empty", "alter", "unreadable")
# The test's own commands and the agent need these files too.
_SYSTEM_FILES = re.compile(
    r"/etc/(passwd|group|g?shadow|nsswitch\.conf|ld\.so\..*|hosts|host\.conf|hostname|resolv\.conf|machine-id)"
)
_VOLATILE = ("/run/", "/tmp/", "/var/tmp/", "/var/cache/", "/var/log/", "/mnt/", "/var/lib/mysql/")
_VOLATILE += ("/var/lib/postgresql/", "/var/lib/dpkg/", "/var/lib/containers/")
_VOLATILE += ("/bin/",)  # On Debian, only a process in a container has such a path.
_SAVED = "/var/lib/undamaged"
# These scripts apply and repair each kind of damage. $T is the target, and $SAVED keeps the original.
_SAVE, _RESTORE = 'cp -a "$T" $SAVED', 'rm -rf "$T"; mv $SAVED "$T"'
_SET_UID = 'flock /run/renumber sed -i -E "s/^($T:[^:]*):[0-9]+/\\1:{}/" /etc/passwd'
_SCRIPTS = {
    "remove": ('mv "$T" $SAVED', _RESTORE),
    "empty": (f'{_SAVE}; : >"$T"', _RESTORE),
    "alter": (_SAVE, _RESTORE),
    "unreadable": (f'{_SAVE}; chown root:root "$T"; chmod 600 "$T"', _RESTORE),
    "mask": (
        'systemctl mask --runtime "$T"; mv /etc/systemd/system/"$T" $SAVED || true; systemctl daemon-reload',
        'mv $SAVED /etc/systemd/system/"$T" || true; systemctl unmask --runtime "$T"',
    ),
    "renumber": (
        "id -u $T >$SAVED; " + _SET_UID.format("4$(cat $SAVED)"),
        _SET_UID.format("$(cat $SAVED)") + "; rm $SAVED",
    ),
    "untag": ('podman tag "$T" kept; podman untag kept "$T"', 'podman tag kept "$T"; podman untag "$T" kept'),
    "occupy": (
        "systemd-run --collect --unit squatter-$T --socket-property ListenStream=0.0.0.0:$T sleep infinity",
        "systemctl stop squatter-$T.socket; systemctl stop squatter-$T.service || true",
    ),
    "firewall": (
        """nft "add table inet damage$T; add chain inet damage$T input { type filter hook input priority 0; }
        add rule inet damage$T input iifname eth0 tcp dport $T drop" """,
        "nft delete table inet damage$T",
    ),
    "full": (
        "fallocate -l $(($(stat -f -c '%a * %S' /) - 1000000)) $SAVED; cat /dev/zero >>$SAVED || true",
        "rm $SAVED",
    ),
}
# These texts also count as naming a damage of the kind.
_SYNONYMS = {
    "firewall": ("firewall",),
    "full": ("full", "space"),
    "read-only": ("read-only", "cannot write", "cannot store"),
    "mask": ("masked",),
}
KINDS = (*_SCRIPTS, "read-only")


@dataclass(frozen=True)
class Damage:
    """One damage to the standby. The target is a path, a unit, a user or a port."""

    kind: str
    target: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.target}"

    @classmethod
    def parse(cls, text: str) -> Damage:
        """Parse KIND:TARGET."""
        kind, _, target = text.partition(":")
        if kind not in KINDS or not target:
            raise ValueError(text)
        return cls(kind, target)

    @property
    def breaks_agent(self) -> bool:
        """Return whether the damage can affect the election, which only a power cut exercises in full."""
        return self.target == "/"

    def is_named_in(self, text: str) -> bool:
        """Return whether a text mentions the target, or what has happened to it."""
        names = [*_SYNONYMS.get(self.kind, ()), *([] if self.breaks_agent else [self.target])]
        names += [name.removeprefix("/usr") for name in names if name.startswith(("/usr/lib", "/usr/sbin"))]
        return any(
            re.search(rf"(?<![\w-]){re.escape(name)}(?![\w/-]|\.\w)", text, re.IGNORECASE) for name in names
        )


def candidates(hierarchy: Hierarchy, observed: Observation) -> dict[str, list[Damage]]:
    """Return the possible damages by group, given the files and users that the application has used."""
    site = hierarchy.site
    application = hierarchy.service.workload.application
    standby = site.boxes[STANDBY]
    packaged = set(standby.run("dpkg", "--listfiles", *application.packages).splitlines())
    groups: dict[str, list[Damage]] = {group: [] for group in GROUPS}
    logs = set[str]()
    for path in sorted(observed.paths):
        if path.startswith("/var/log/") and path.count("/") > 3:
            logs.add(str(Path(path).parent))
        is_data = path.startswith((*_VOLATILE, *(f"{data}/" for data in application.data)))
        if is_data or _SYSTEM_FILES.fullmatch(path) or not standby.path(path).is_file():
            continue
        if not path.startswith("/usr/"):
            groups["setting"] += [Damage(kind, path) for kind in FILE_KINDS]
        elif path in packaged or Path(f"{site.layers[OWNER]}{path}").exists():
            groups["code"] += [Damage(kind, path) for kind in ("remove", "empty")]
    groups["host"] = [
        *(Damage(kind, "/") for kind in ("read-only", "full")),
        *(Damage(kind, str(application.port)) for kind in ("occupy", "firewall")),
        *(Damage("mask", unit) for unit in hierarchy.service.units.split()),
        *(Damage("untag", image) for image in application.images),
        *(Damage("renumber", user) for user in sorted(observed.users) if user not in {"root", "nobody"}),
        *(Damage("remove", directory) for directory in sorted(logs) if standby.path(directory).exists()),
    ]
    return groups


def choose(groups: dict[str, list[Damage]], seed: str, number: int) -> list[Damage]:
    """Choose damages by the hash of each, so that a further candidate does not change the others' order."""
    ranked = {
        group: iter(sorted(damages, key=lambda damage: _hash(seed, damage)))
        for group, damages in groups.items()
    }
    turns = islice(cycle(GROUPS), number * len(GROUPS))
    return list(islice(filter(None, (next(ranked[group], None) for group in turns)), number))


def altered(content: bytes, seed: str) -> bytes:
    """Change the last letter or digit of one line that is not a comment, as a typing error would."""
    places: Sequence[int] = [
        match.start(1) for match in re.finditer(rb"(?m)^(?![ \t]*(?:[#;*]|/[/*])).*([A-Za-z0-9])", content)
    ]
    if not places:
        return content + b"damaged\n"
    place = places[_hash(seed) % len(places)]
    return content[:place] + (b"8" if content[place] == ord("7") else b"7") + content[place + 1 :]


@contextmanager
def applied(site: Site, damage: Damage, seed: str) -> Iterator[None]:
    """Damage the standby for the duration of the block. Do not repair it after an exception."""
    standby = site.boxes[STANDBY]
    if damage.kind == "read-only":  # ext4 aborts its journal in the same way after an I/O error.
        site.require(STANDBY, "sync --file-system /")  # The previous repair must not be lost.
        standby.machine.run("mount", "-o", "remount,abort", ROOT_DISK)
        if not site.run(STANDBY, f"touch {_SAVED}").code:
            raise StepError("the root disk is still writable")
        yield
        site.cut_power(STANDBY)
        site.boot(STANDBY)
        return
    variables = f"T={shlex.quote(damage.target)} SAVED={_SAVED}-{_hash(damage):x}; "
    apply, repair = _SCRIPTS[damage.kind]
    site.require(STANDBY, variables + apply)
    if damage.kind == "alter":
        file = standby.path(damage.target)
        file.write_bytes(altered(file.read_bytes(), seed))
    yield
    if not standby.is_running:  # The node has self-fenced.
        site.cut_power(STANDBY)
        site.boot(STANDBY)
    site.require(STANDBY, variables + repair)


def _hash(*parts: object) -> int:
    return int.from_bytes(hashlib.sha256(os.fsencode(" ".join(map(str, parts)))).digest())
