"""Reads an OCF agent's metadata: its parameters, its actions and their recommended timeouts."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass
from xml.etree import ElementTree as Xml

from agent.core.model import Limits
from recovery_kits.contract import CommandFailed, Run
from recovery_kits.ocf.agents import ROOT, OcfAgent
from recovery_kits.sdk.output import read_output
from recovery_kits.sdk.results import split_error

_UNITS_MS = {"": 1_000, "s": 1_000, "sec": 1_000, "ms": 1, "m": 60_000, "min": 60_000, "h": 3_600_000}
# Keyed by path, size and modification time. Some OCF agents take seconds to print their metadata.
_cache = dict[tuple[str, int, int], "Metadata"]()


class MetadataError(Exception):
    """An error for an OCF agent whose `meta-data` action fails or prints invalid metadata."""


@dataclass(frozen=True)
class AgentParameter:
    """One parameter of an OCF agent, as declared in the agent's metadata."""

    name: str
    summary: str
    default: str
    required: bool


@dataclass(frozen=True)
class Metadata:
    """The parts of an OCF agent's metadata that Kagemusha uses."""

    summary: str
    parameters: tuple[AgentParameter, ...]
    # The minimum timeout of each action. `monitor` has one key per check level, such as "monitor@10".
    recommended_ms: Mapping[str, int]
    levels: tuple[int, ...]  # The supported check levels other than 0.

    def recommended_timeouts(self, level: int = 0) -> Mapping[str, int]:
        """Return the OCF agent's recommended timeouts in milliseconds, keyed as in the `timeouts` table."""
        start, stop = (self.recommended_ms.get(action, 0) for action in ("start", "stop"))
        check = self.recommended_ms.get(f"monitor@{level}", 0)
        return {"restore": start, "remove": stop, "quick_check": check, "recover": start + stop}

    def short_timeouts(self, limits: Limits, level: int = 0) -> Mapping[str, tuple[int, int]]:
        """Return (configured, recommended) milliseconds for each timeout that is shorter than recommended."""
        configured = {
            "restore": limits.restore_ms,
            "remove": limits.remove_ms,
            "quick_check": limits.check_ms,
            "recover": limits.recover_ms,
        }
        return {
            key: (configured[key], minimum)
            for key, minimum in self.recommended_timeouts(level).items()
            if configured[key] < minimum
        }


async def describe(run: Run, agent: OcfAgent) -> Metadata:
    """Run an OCF agent's `meta-data` action and return the parsed result, which is cached.

    Raise `MetadataError` if the action fails or its output is invalid, and OSError if it cannot be executed.
    """
    status = await asyncio.to_thread(agent.path.stat)
    key = (str(agent.path), status.st_size, status.st_mtime_ns)
    if key not in _cache:
        try:
            output = await read_output(
                run, str(agent.path), "meta-data", env={"OCF_ROOT": str(ROOT), "HA_LOGFACILITY": "none"}
            )
            _cache[key] = parse(output)
        except (CommandFailed, Xml.ParseError, ValueError) as error:
            reason, _ = split_error(error)
            raise MetadataError(f"cannot read the metadata of the OCF agent {agent}: {reason}") from error
    return _cache[key]


def parse(text: str) -> Metadata:
    """Parse the XML that `meta-data` prints.

    Raise ParseError for invalid XML, or ValueError for a bad number.
    """
    root = Xml.fromstring(text.encode())  # noqa: S314 (the XML comes from a program that runs as root anyway)
    recommended, levels = dict[str, int](), set[int]()
    for action in root.iterfind("actions/action"):
        name, timeout_ms = action.get("name", ""), _milliseconds(action.get("timeout", "0"))
        if name == "monitor":
            level = int(action.get("depth", "0"))
            levels.add(level)
            name = f"monitor@{level}"
        recommended[name] = max(timeout_ms, recommended.get(name, 0))
    parameters = tuple(_parameter(element) for element in root.iterfind("parameters/parameter"))
    return Metadata(
        _normalize_whitespace(root.findtext("shortdesc")),
        parameters,
        recommended,
        tuple(sorted(levels - {0})),
    )


def _parameter(element: Xml.Element) -> AgentParameter:
    content = element.find("content")
    return AgentParameter(
        name=element.get("name", ""),
        summary=_normalize_whitespace(element.findtext("shortdesc")),
        default="" if content is None else content.get("default", ""),
        required=element.get("required", "0").lower() in {"1", "true", "yes"},
    )


def _normalize_whitespace(text: str | None) -> str:
    return " ".join((text or "").split())


def _milliseconds(text: str) -> int:
    match = re.fullmatch(r"(\d+)\s*([a-z]*)", text.strip().lower())
    if match is None or match[2] not in _UNITS_MS:
        raise ValueError(f"{text!r} is not a valid duration")
    return int(match[1]) * _UNITS_MS[match[2]]
