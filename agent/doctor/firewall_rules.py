"""Reads the rules that an active firewalld or ufw has loaded into the kernel. The functions block.

Invariants:
- Nothing on the host is modified.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from agent.doctor.contract import FactUnavailableError
from agent.system.package_hints import install_hint
from agent.system.processes.programs import find_program
from recovery_kits.linux.ruleset import Chains, parse_tables

FIREWALLD = "firewalld"
UFW = "ufw"
TIMEOUT_S = 15.0
_FIREWALLD_RUNTIME = Path("/run/firewalld")  # The daemon creates it, and leaves it behind when it stops.
_UFW_CONFIG = Path("/etc/ufw/ufw.conf")
_NOT_RUNNING = frozenset({36, 252})  # The exit codes of firewall-cmd without D-Bus, and without the daemon.
_ADDRESS_SET = re.compile(r"^\tset (\S+) \{\s+type ipv[46]_addr$(.*?)^\t\}", re.MULTILINE | re.DOTALL)


class Firewall:
    """An active firewall, whose rules are read on first use."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._read_once = cache(self._read)

    def read_tables(self, *, is_ipv6: bool) -> list[Chains]:
        """Return the tables that filter one address family, or raise FactUnavailableError."""
        return self._read_once(is_ipv6)

    def _read(self, is_ipv6: bool) -> list[Chains]:
        if os.geteuid() != 0:
            raise FactUnavailableError("only root can read its rules", "run the command with sudo")
        tables = _read_firewalld_tables() if self.name == FIREWALLD else []
        # iptables has ufw's rules and firewalld's direct rules, also with its legacy backend.
        program = "ip6tables" if is_ipv6 else "iptables"
        if not tables or find_program(f"{program}-restore-translate"):
            saved = _read_output(f"{program}-save", "-t", "filter")
            translated = _read_output(f"{program}-restore-translate", "-f", "/proc/self/fd/0", text=saved)
            if self.name == FIREWALLD and not tables:
                translated = _mark_policy_chains(translated)
            tables.append(parse_translation(translated))
        return tables


def _mark_policy_chains(rules: str) -> str:
    """Name the chains of policies as firewalld does in nftables. In iptables, they look like a zone's."""
    for policy in _read_output("firewall-cmd", "--get-policies").split():
        chain = rf"(?<!\S)(IN|OUT)_({re.escape(policy)}(?:_(?:pre|log|deny|allow|post))?)(?!\S)"
        rules = re.sub(chain, r"\1_policy_\2", rules)
    return rules


def _read_firewalld_tables() -> list[Chains]:
    ruleset = _read_output("nft", "--stateless", "list", "ruleset")
    if "table inet firewalld_policy_drop " in ruleset:
        raise FactUnavailableError("it is reloading, or in panic mode", "see `firewall-cmd --query-panic`")
    table = re.search(r"^table inet firewalld \{.*?^\}", ruleset, re.MULTILINE | re.DOTALL)
    return list(parse_tables(inline_sets(table[0])).values()) if table else []


def find_active_firewalls() -> Iterator[Firewall]:
    """Yield firewalld and ufw, unless they are known to be inactive."""
    if _FIREWALLD_RUNTIME.exists() and find_program("firewall-cmd"):
        try:
            is_stopped = _run("firewall-cmd", "--state").returncode in _NOT_RUNNING
        except FactUnavailableError:
            is_stopped = False
        if not is_stopped:
            yield Firewall(FIREWALLD)
    try:
        is_enabled = bool(re.search(rb"(?im)^ENABLED=[\"']?yes", _UFW_CONFIG.read_bytes()))
    except OSError as error:
        is_enabled = not isinstance(error, FileNotFoundError)
    if is_enabled and find_program(UFW):
        yield Firewall(UFW)


def inline_sets(table: str) -> str:
    """Replace each reference to a set of addresses, such as an ipset of firewalld, with its elements."""
    for name, body in _ADDRESS_SET.findall(table):
        listed = re.search(r"elements = \{(.*?)\}", body, re.DOTALL)
        elements = [word for entry in listed[1].split(",") for word in entry.split()[:1]] if listed else []
        table = table.replace(f" @{name} ", f" {{ {', '.join(elements)} }} ")
    return table


def parse_translation(text: str) -> Chains:
    """Return the chains in the output of iptables-restore-translate."""
    chains = dict[str, list[str]]()
    for line in text.splitlines():
        if match := re.fullmatch(r"add (?:chain|rule) \S+ filter (\S+) ?(.*)", line):
            chains.setdefault(match[1], []).append(match[2])
        elif match := re.match(r"# (?:-t filter )?-A (\S+) (.*)-([jg]) (\S+)", line):
            chain, options, option, target = match.groups()
            if target in {"ACCEPT", "DROP", "REJECT", "RETURN"}:
                verdict = target.lower()
            elif target in chains and not target.endswith("-user-limit"):  # That admits a first packet.
                verdict = f"{'jump' if option == 'j' else 'goto'} {target}"
            else:
                continue
            chains.setdefault(chain, []).append(f"{_translate_partly(options)} {verdict}")
    return {name: "\n".join(rules) for name, rules in chains.items()}


def _translate_partly(options: str) -> str:
    """Return the protocol and the port of a rule that has no translation, and an unknown condition."""
    protocols = [f"meta l4proto {name}" for name in re.findall(r"(?<!! )-p (\S+)", options)]
    ports = [f"th dport {number}" for number in re.findall(r"(?<!! )--dport (\d+) ", options)]
    return " ".join([*protocols, *ports, "unknown"])


def _read_output(program: str, *arguments: str, text: str = "") -> str:
    result = _run(program, *arguments, text=text)
    if result.returncode:
        raise FactUnavailableError(f"{program} failed: {result.stderr.strip()[:200]}")
    return result.stdout


def _run(program: str, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
    if (path := find_program(program)) is None:
        raise FactUnavailableError(f"{program} is not installed", install_hint(program))
    try:
        return subprocess.run(
            [path, *arguments],
            input=text,
            capture_output=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise FactUnavailableError(f"{program} failed: {error}") from error
