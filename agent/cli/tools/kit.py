"""`kage kit list` and `show`: describe the installed recovery kits and OCF agents. No agent is needed."""

import asyncio
import inspect
import tempfile
import textwrap
from argparse import Namespace
from pathlib import Path

from agent.api.reports import KitReport, KitView, ParameterView
from agent.config.aliases import kit_aliases
from agent.config.reference import describe_parameter, describe_type, format_default
from agent.config.toml.durations import format_duration
from agent.config.toml.reader import parameters_of
from agent.config.toml.values import did_you_mean, show
from agent.process.runner import Runner
from agent.terminal import exits
from agent.terminal.output import print_error, print_json, print_line
from recovery_kits.ocf.agents import OcfAgent, installed
from recovery_kits.ocf.metadata import Metadata, MetadataError, describe
from recovery_kits.registry import kits

WIDTH = 100


def list_kits(options: Namespace) -> int:
    """Run `kage kit list`: print all recovery kits, followed by the names of the installed OCF agents.

    The OCF agents are not queried for their metadata, because some of them take seconds to respond.
    """
    registry = kits()
    kit_views = [
        KitView(name=kind, summary=kit.summary) for kind in list(registry) if (kit := registry.get(kind))
    ]
    agents = [KitView(name=str(agent)) for agent in installed()]
    if options.json:
        print_json([*kit_views, *agents])
        return exits.OK
    width = max(len(view.name) for view in kit_views)
    print_line("\n".join(f"{view.name:{width}}  {view.summary}" for view in kit_views))
    for kind, reason in registry.broken.items():
        print_error(f"cannot load the kit {kind}: {reason}")
    if agents:
        names = textwrap.fill(" ".join(view.name for view in agents), WIDTH, break_on_hyphens=False)
        print_line(f'\nOCF agents installed on this host (use them with kit = "ocf"):\n{names}')
    return exits.OK


def show_kit(options: Namespace) -> int:
    """Run `kage kit show`: print the parameters of a recovery kit, or of an OCF agent from its metadata."""
    name: str = options.name.removeprefix("ocf:")
    if ":" in name:
        provider, _, own_name = name.partition(":")
        agent = OcfAgent(provider, own_name)
        if agent not in installed():
            print_error(f"the OCF agent {agent.path} is not installed", "kage kit list")
            return exits.REFUSED
        try:
            report = _ocf_agent_report(agent, asyncio.run(_read_metadata(agent)))
        except (MetadataError, OSError) as error:
            print_error(str(error), f"{agent.path} meta-data")
            return exits.REFUSED
    elif name in kits():
        report = _kit_report(name)
    else:
        print_error(f"unknown kit {show(name)}{did_you_mean(name, kits())}", "kage kit list")
        return exits.REFUSED
    if options.json:
        print_json(report)
    else:
        print_line(_format_report(report))
    return exits.OK


async def _read_metadata(agent: OcfAgent) -> Metadata:
    with tempfile.TemporaryDirectory(prefix="kage-kit-") as directory:
        return await describe(Runner(Path(directory)), agent)


def _kit_report(kind: str) -> KitReport:
    kit = kits()[kind]
    example = Path(inspect.getfile(kit)).with_name("example.toml")
    return KitReport(
        name=kind,
        summary=kit.summary,
        parameters=[
            ParameterView(
                key=kit_aliases(kind).get(parameter.key, parameter.key),
                write=describe_type(parameter),
                required=parameter.required,
                default=format_default(parameter),
                text=describe_parameter(parameter),
            )
            for parameter in parameters_of(kit.Parameters).values()
        ],
        example=example.read_text() if example.is_file() else "",
    )


def _ocf_agent_report(agent: OcfAgent, metadata: Metadata) -> KitReport:
    required = ", ".join(f'{parameter.name} = "…"' for parameter in metadata.parameters if parameter.required)
    advised = metadata.recommended_timeouts()
    timeouts = ", ".join(
        f'{key} = "{format_duration(minimum_ms)}"' for key, minimum_ms in advised.items() if minimum_ms
    )
    example = [
        f"[hierarchy.app.resource.{agent.name}]",
        'kit = "ocf"',
        f'agent = "{agent}"',
        f"parameters = {{ {required} }}" if required else "parameters = {}",
        f"timeouts = {{ {timeouts} }}  # the minimums that the OCF agent recommends",
    ]
    if metadata.levels:
        levels = ", ".join(map(str, metadata.levels))
        example.append(f"check_level = 0  # or {levels}: deeper checks, which have their own parameters")
    return KitReport(
        name=str(agent),
        summary=metadata.summary,
        parameters=[
            ParameterView(
                key=parameter.name,
                write="",
                required=parameter.required,
                default=parameter.default,
                text=parameter.summary,
            )
            for parameter in metadata.parameters
        ],
        example="\n".join(example) + "\n",
    )


def _format_report(report: KitReport) -> str:
    lines = [f"{report.name}: {report.summary}", ""]
    for parameter in report.parameters:
        default = (
            "required" if parameter.required else f"default {parameter.default}" if parameter.default else ""
        )
        lines.append("  ".join(part for part in (parameter.key, parameter.write, default) if part))
        lines += textwrap.wrap(parameter.text, WIDTH, initial_indent="    ", subsequent_indent="    ")
    return "\n".join([*lines, "", report.example.rstrip()])
