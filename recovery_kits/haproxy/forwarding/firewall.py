"""Predicts whether the host's firewall drops a load balancer's packets.

The listing of nftables includes the rules of ufw, firewalld and Docker, unless they use the legacy iptables
backend.

Invariant: a condition that is not understood counts in the packet's favour, so an existing rule is never
reported as missing.
"""

import asyncio
import re
from collections.abc import Collection, Iterator

from recovery_kits.contract import CommandFailed, Finding, Tools
from recovery_kits.haproxy.forwarding.nftables import PROGRAM
from recovery_kits.linux.ruleset import Packet, parse_tables, trace
from recovery_kits.sdk.output import MAX_LISTING_BYTES, IncompleteOutputError, read_output

_FOREIGN_TABLE = re.compile(r"(?:ip|inet) (?!kagemusha-)")


async def missing_rule_findings(tools: Tools, packets: Collection[Packet]) -> list[Finding]:
    """Return a note for each rule that this host's firewall lacks to accept `packets`."""
    if not packets:
        return []
    try:
        command = (PROGRAM, "--terse", "--stateless", "list", "ruleset")
        ruleset = await read_output(tools.run, *command, max_bytes=MAX_LISTING_BYTES)
    except IncompleteOutputError as error:
        problem = f"cannot check whether the firewall drops packets of this load balancer: {error}"
        return [Finding(problem, "check the firewall's rules by hand", note=True)]
    except CommandFailed, FileNotFoundError:
        return []  # Only root may read the firewall, and a proxy does not need nft.
    return [
        Finding(
            f"the nftables table {table} drops packets of this load balancer in its chain {chain}",
            f"add the rule `{rule} accept` to that chain, or its equivalent in the firewall's own settings",
            note=True,
        )
        for table, chain, rule in await asyncio.to_thread(lambda: dict.fromkeys(find_drops(ruleset, packets)))
    ]


def find_drops(ruleset: str, packets: Collection[Packet]) -> Iterator[tuple[str, str, str]]:
    """Yield the table, the base chain and the missing rule for each packet that `ruleset` drops."""
    for table, chains in parse_tables(ruleset).items():
        if _FOREIGN_TABLE.match(table):
            for packet in packets:
                drops = (fate for fate in trace(packet, chains) if not fate.may_pass)
                yield from ((table, fate.chain, packet.rule) for fate in drops)
