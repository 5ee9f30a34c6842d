"""`kage kit`: what can be protected here, and how it is configured. It needs no agent."""

from __future__ import annotations

import asyncio
import inspect
import tempfile
import textwrap
from argparse import Namespace
from pathlib import Path

from agent.api.reports import KitReport, KitView, ParameterView
from agent.cli import exits
from agent.cli.ui.terminal import complain, print_json, say
from agent.config.reference import default_of, written
from agent.config.toml.durations import format_duration
from agent.config.toml.reader import parameters_of
from agent.config.toml.values import did_you_mean, show
from agent.process.runner import Runner
from recovery_kits.ocf.agents import OcfAgent, installed
from recovery_kits.ocf.metadata import Metadata, Undescribed, describe
from recovery_kits.registry import kits

WIDTH = 100


def list_kits(options: Namespace) -> int:
    """All kits, then the OCF agents, which aren't asked: that takes some of them seconds."""
    known = kits()
    found = [KitView(name=kind, summary=kit.summary) for kind in list(known) if (kit := known.get(kind))]
    agents = [KitView(name=str(each)) for each in installed()]
    if options.json:
        print_json([*found, *agents])
        return exits.OK
    width = max(len(each.name) for each in found)
    say("\n".join(f"{each.name:{width}}  {each.summary}" for each in found))
    for kind, why in known.broken.items():
        complain(f"the kit {kind} can't be used: {why}")
    if agents:
        names = textwrap.fill(" ".join(each.name for each in agents), WIDTH, break_on_hyphens=False)
        say(f'\nOCF agents on this machine, for kit = "ocf":\n{names}')
    return exits.OK


def show_kit(options: Namespace) -> int:
    """One kit's parameters, or those of an OCF agent as it tells them itself."""
    name: str = options.name.removeprefix("ocf:")
    if ":" in name:
        provider, _, own_name = name.partition(":")
        agent = OcfAgent(provider, own_name)
        if agent not in installed():
            complain(f"there is no {agent.path}", "kage kit list")
            return exits.REFUSED
        try:
            report = _of_agent(agent, asyncio.run(_ask(agent)))
        except (Undescribed, OSError) as problem:
            complain(str(problem), f"{agent.path} meta-data")
            return exits.REFUSED
    elif name in kits():
        report = _of_kit(name)
    else:
        complain(f"no kit is called {show(name)}{did_you_mean(name, kits())}", "kage kit list")
        return exits.REFUSED
    if options.json:
        print_json(report)
    else:
        say(_text(report))
    return exits.OK


async def _ask(agent: OcfAgent) -> Metadata:
    with tempfile.TemporaryDirectory(prefix="kage-kit-") as directory:
        return await describe(Runner(Path(directory)), agent)


def _of_kit(kind: str) -> KitReport:
    kit = kits()[kind]
    example = Path(inspect.getfile(kit)).with_name("example.toml")
    return KitReport(
        name=kind,
        summary=kit.summary,
        parameters=[
            ParameterView(
                key=each.key,
                write=written(each),
                required=each.required,
                default=default_of(each),
                text=each.description,
            )
            for each in parameters_of(kit.Parameters).values()
        ],
        example=example.read_text() if example.is_file() else "",
    )


def _of_agent(agent: OcfAgent, metadata: Metadata) -> KitReport:
    needed = ", ".join(f'{each.name} = "…"' for each in metadata.parameters if each.required)
    advised = metadata.limits()
    limits = ", ".join(
        f'{key} = "{format_duration(least_ms)}"' for key, least_ms in advised.items() if least_ms
    )
    example = [
        f"[hierarchy.app.resource.{agent.name}]",
        'kit = "ocf"',
        f'agent = "{agent}"',
        f"parameters = {{ {needed} }}" if needed else "parameters = {}",
        f"limits = {{ {limits} }}  # what the agent advises at least",
    ]
    if metadata.levels:
        levels = ", ".join(map(str, metadata.levels))
        example.append(f"check_level = 0  # or {levels}: more thorough, by parameters of their own")
    return KitReport(
        name=str(agent),
        summary=metadata.summary,
        parameters=[
            ParameterView(
                key=each.name, write="", required=each.required, default=each.default, text=each.summary
            )
            for each in metadata.parameters
        ],
        example="\n".join(example) + "\n",
    )


def _text(report: KitReport) -> str:
    lines = [f"{report.name}: {report.summary}", ""]
    for each in report.parameters:
        default = "required" if each.required else f"default {each.default}" if each.default else ""
        lines.append("  ".join(part for part in (each.key, each.write, default) if part))
        lines += textwrap.wrap(each.text, WIDTH, initial_indent="    ", subsequent_indent="    ")
    return "\n".join([*lines, "", report.example.rstrip()])
