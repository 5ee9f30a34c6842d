"""Compares a standby's SELinux settings with the owner's, and gives the command that aligns each.

Invariants:
- A difference can be a problem only if the standby enforces, now or after a reboot, and permits less.
- Settings that were not compared are reported as such.
- No remedy takes a permission away unconditionally, because the standby may be the node that is right.
"""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from agent.api.reports.readiness_checks import CheckId
from agent.comm.rpc import EMPTY, Method, PeerRpc, PeerUnavailableError, compressed, json_of
from agent.core.ids import NodeId
from agent.core.node import Node
from agent.core.text.phrases import Phrase, message
from agent.executor.checks.check_runner import own_finding
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.selinux_settings import (
    CONFIG,
    DISABLED,
    DISK_TIMEOUT_S,
    ENFORCING,
    PERMISSIVE,
    Module,
    Settings,
    SettingsReader,
    Store,
)
from agent.system.text import shell_word
from recovery_kits.contract import Finding

SELINUX = "selinux"  # the subject of the findings
ACCEPT_PATH = "/etc/selinux"  # In `may_differ`, this accepts every setting, or with `:NAME` one of them.
MAX_REPORTED = 20
_DENIES = re.compile(r"(^|_)(deny|disable)_|^secure_mode")  # Unlike the others, these permit less when on.

GET_SELINUX = Method("selinux", EMPTY, compressed(json_of(Settings), 4 << 20), DISK_TIMEOUT_S + 2.0)


class Side(NamedTuple):
    """A node with its settings."""

    node: str
    settings: Settings


class Difference(NamedTuple):
    """One setting that differs."""

    name: str  # for `may_differ`
    problem: Phrase
    remedy: str
    permits_less: bool  # whether the standby may deny what the owner allows


class SelinuxCheck:
    """Serves this host's settings, and compares them with an owner's."""

    def __init__(self, node: Node, rpc: PeerRpc) -> None:
        self._node = node
        self._rpc = rpc
        self.reader = SettingsReader()
        rpc.register(GET_SELINUX, self._handle_request)

    async def compute_digest(self) -> str:
        """Return the digest with which a standby can tell that it has the same settings."""
        return (await self.reader.read()).compute_digest()

    async def compare(self, owner: NodeId, name: str, digest: str, *, scope: Scope) -> list[Finding]:
        """Return the findings about this standby of the hierarchy `name`. `digest` is the owner's."""
        if scope.accepts(ACCEPT_PATH):
            return []
        ours = await self.reader.read()
        theirs = ours if digest else Settings()  # Equal settings may still lack persistence.
        try:
            if digest not in {"", ours.compute_digest()}:
                theirs = await self._rpc.call(owner, GET_SELINUX, None)
        except PeerUnavailableError as error:
            theirs = Settings(mode="", error=str(error))
        sides = Side(owner, theirs), Side(self._node.state.me, ours)
        return describe_differences(*sides, name, scope=scope)

    async def _handle_request(self, _request: None) -> Settings:
        return await self.reader.read()


def describe_differences(owner: Side, standby: Side, hierarchy: str, *, scope: Scope) -> list[Finding]:
    """Return a finding for each setting that differs or is unknown, unless `scope` accepts it."""
    may_enforce = standby.settings.mode == "" or _enforces(standby.settings)
    accept = f"`kage ready {hierarchy} --accept {ACCEPT_PATH}"
    findings = list[Finding]()
    for node, settings in (owner, standby):
        if settings.error:
            problem = message("selinux-unknown", node=node, why=settings.error)
            finding = own_finding(problem, f"repair that, or omit the comparison with {accept}`")
            findings.append(replace(finding, certain=not may_enforce, note=not may_enforce))
    differences = [
        difference
        for difference in find_differences(owner, standby)
        if not scope.accepts_setting(ACCEPT_PATH, difference.name)
    ]
    differences.sort(key=lambda difference: not difference.permits_less)
    for name, problem, remedy, permits_less in differences[:MAX_REPORTED]:
        finding = own_finding(problem, f"{remedy}; to keep the difference, run {accept}:{name}`")
        is_lacking = permits_less and may_enforce
        findings.append(replace(finding, code=CheckId.SELINUX_DIFFERS, note=not is_lacking))
    if (omitted := len(differences) - MAX_REPORTED) > 0:
        findings.append(
            Finding(f"{omitted} more SELinux settings differ", "align the others first", note=True)
        )
    return findings


def find_differences(owner: Side, standby: Side) -> Iterator[Difference]:
    """Yield the differences in the settings that both nodes could read."""
    if owner.settings.mode and standby.settings.mode:
        yield from _compare_modes(owner, standby)
    theirs = owner.settings.store
    ours = standby.settings.store
    if theirs is not None and ours is not None:
        # The modules come first, because they may define the types of the ports.
        yield from _compare_modules(theirs, ours, owner.node, standby.node)
        yield from _compare_ports(theirs, ours, owner.node, standby.node)
    yield from _compare_booleans(owner, standby)


def _enforces(settings: Settings) -> bool:
    return ENFORCING in {settings.mode, settings.boot_mode}


def _compare_modes(owner: Side, standby: Side) -> Iterator[Difference]:
    theirs = owner.settings
    ours = standby.settings
    if ours.mode == theirs.mode and ours.boot_mode in {theirs.mode, theirs.boot_mode}:
        return
    is_current = ours.mode != theirs.mode
    if is_current:
        problem = message("selinux-mode", ours=ours.mode, theirs=theirs.mode, owner=owner.node)
    else:
        problem = message("selinux-boot-mode", ours=ours.boot_mode, theirs=theirs.mode, owner=owner.node)
    permits_less = _enforces(ours) and theirs.mode != ENFORCING
    if permits_less:
        remedy = (
            f"if the service works under enforcement, {_set_mode(owner, ENFORCING)}; "
            f"otherwise, {_set_mode(standby, PERMISSIVE)}"
        )
    elif theirs.mode == DISABLED:
        remedy = _set_mode(owner, ours.mode)
    else:
        remedy = _set_mode(standby, theirs.mode)
    yield Difference("mode", problem, remedy, permits_less)


def _set_mode(side: Side, mode: str) -> str:
    if side.settings.mode == DISABLED:
        return f"enable SELinux on {side.node}, which needs a reboot and a relabelling of its files"
    persist = f"sed -i 's/^SELINUX=.*/SELINUX={mode}/' {CONFIG}"
    return f"on {side.node}, run `setenforce {int(mode == ENFORCING)} && {persist}`"


def _compare_booleans(owner: Side, standby: Side) -> Iterator[Difference]:
    """Yield each boolean that the standby, now or after a reboot, does not have as the service has it."""
    theirs = owner.settings
    ours = standby.settings
    for name in sorted(theirs.booleans.keys() & ours.booleans.keys()):
        wanted = theirs.booleans[name]
        value = "on" if wanted else "off"
        other = "off" if wanted else "on"
        if ours.booleans[name] != wanted:
            problem = message("selinux-boolean", item=name, ours=other, theirs=value, owner=owner.node)
        elif _read_boot_value(ours, name) != wanted:
            problem = message("selinux-boot-boolean", item=name, ours=other, theirs=value, owner=owner.node)
        else:
            continue
        command = f"setsebool -P {shell_word(name)}"
        nodes = standby.node if _read_boot_value(theirs, name) == wanted else "both nodes"
        remedy = f"on {nodes}, run `{command} {value}`"
        permits_less = wanted != bool(_DENIES.search(name))
        if not permits_less:
            remedy = _offer_both(f"on {owner.node}, run `{command} {other}`", remedy)
        yield Difference(name, problem, remedy, permits_less)


def _read_boot_value(settings: Settings, name: str) -> bool:
    stored = settings.store.booleans if settings.store else {}
    return stored.get(name, settings.booleans[name])


def _compare_ports(theirs: Store, ours: Store, owner: str, standby: str) -> Iterator[Difference]:
    for name in sorted(theirs.ports.keys() | ours.ports.keys()):
        wanted = theirs.ports.get(name)
        own = ours.ports.get(name)
        if wanted == own or (own is None and _is_covered(name, wanted, ours)):
            continue
        protocol, _, number = name.partition("-")
        port = f"-p {shell_word(protocol)} {shell_word(number)}"
        item = f"{number}/{protocol}"
        label = f"-t {shell_word(wanted or ours.ports[name])} {port}"
        # A port that the policy itself labels can only be modified.
        command = f"semanage port -a {label} || semanage port -m {label}"
        if wanted and own:
            problem = message("selinux-port-differs", item=item, ours=own, theirs=wanted, owner=owner)
            remedy = f"if {owner} has the right label, on {standby}, run `semanage port -m {label}`"
        elif wanted:
            problem = message("selinux-port", item=item, type=wanted, node=owner)
            remedy = f"on {standby}, run `{command}`"
        else:
            problem = message("selinux-port", item=item, type=ours.ports[name], node=standby)
            remedy = _offer_both(
                f"on {owner}, run `{command}`", f"on {standby}, run `semanage port -d {port}`"
            )
        yield Difference(name, problem, remedy, permits_less=bool(wanted))


def _is_covered(name: str, label: str | None, store: Store) -> bool:
    """Return whether a wider range in `store` gives the ports `name` the same label."""
    protocol, *ports = name.split("-")
    ranges = (other.split("-") for other, its_label in store.ports.items() if its_label == label)
    return any(
        other[0] == protocol and int(other[1]) <= int(ports[0]) and int(ports[-1]) <= int(other[-1])
        for other in ranges
    )


def _compare_modules(theirs: Store, ours: Store, owner: str, standby: str) -> Iterator[Difference]:
    for name in sorted(theirs.modules.keys() | ours.modules.keys()):
        wanted = theirs.modules.get(name)
        own = ours.modules.get(name)
        if wanted and not own:
            problem = message("selinux-module", item=name, node=owner)
            yield Difference(name, problem, _copy_module(name, wanted, owner, standby), permits_less=True)
        elif own and not wanted:
            removal = f"on {standby}, run `semodule -X {own.priority} -r {shell_word(name)}`"
            remedy = _offer_both(_copy_module(name, own, standby, owner), removal)
            yield Difference(name, message("selinux-module", item=name, node=standby), remedy, False)
        elif own and wanted and own.checksum != wanted.checksum:
            problem = message("selinux-module-differs", item=name, owner=owner)
            copy = _copy_module(name, wanted, owner, standby, min_priority=own.priority)
            yield Difference(name, problem, f"if {owner} has the right version, {copy}", permits_less=True)
    for name in sorted(set(theirs.disabled_modules) ^ set(ours.disabled_modules)):
        node = owner if name in theirs.disabled_modules else standby
        other = standby if node == owner else owner
        word = shell_word(name)
        remedy = f"on {node}, run `semodule -e {word}`, or on {other}, run `semodule -d {word}`"
        # A local module usually permits something, whereas a packaged one confines a service.
        permits_less = (node == standby) == (name in theirs.modules)
        yield Difference(name, message("selinux-module-disabled", item=name, node=node), remedy, permits_less)


def _copy_module(name: str, module: Module, source: str, target: str, *, min_priority: int = 0) -> str:
    file = shell_word(f"{name}.cil")
    extract = f"semodule -X {module.priority} --cil -E {shell_word(name)}"
    install = f"semodule -X {max(module.priority, min_priority)} -i {file}"
    return (
        f"on {source}, run `{extract}` in an empty directory, copy {file}, and on {target}, run `{install}`"
    )


def _offer_both(grant: str, revoke: str) -> str:
    return f"if a service needs that, {grant}; otherwise, {revoke}"
