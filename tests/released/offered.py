"""Describes the product's external interface as a tree, so that it can be compared between versions.

Each name that users may rely on is a key. A name that can be required or omitted has an `optional` entry.
"""

import argparse
import inspect
import re
import tomllib
from argparse import ArgumentParser
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec

from agent.api.reports import StatusReport
from agent.api.reports.mirrors import MirrorReport
from agent.cli.parser import build_parser
from agent.config.toml.reader import parameters_of
from agent.core.effects import Kind, Severity
from agent.core.enums import Action, Outcome, PathState, PeerStanding, Phase, Reason, ResourceState
from agent.server.prometheus import render_metrics
from agent.server.routes.cluster import ClusterEndpoints
from agent.server.table import operations
from agent.terminal import exits
from recovery_kits import contract, registry
from tests.api.fake_agent import FakeAgent
from tests.released.class_names import released_name
from tests.released.plain import plain
from tests.released.recorders.files import FIXED
from tests.released.samples import filled

Tree = dict[str, Any]
# The enums whose values are visible to users.
PUBLIC_ENUMS = (Kind, Severity, Action, Outcome, PathState, PeerStanding, Phase, Reason, ResourceState)
_VARIABLE = re.compile(r'^variable "(\w+)" \{\n(.*?)^\}', re.MULTILINE | re.DOTALL)
_OUTPUT = re.compile(r'^output "(\w+)"', re.MULTILINE)
_FILES = re.compile(r"^EnvironmentFile=.*", re.MULTILINE)
_SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? \S+$", re.MULTILINE)
_VARIABLES = re.compile(r'"(KAGE_[A-Z_]+)"')  # Environment variables that `kage` reads or scripts receive.


def offered(root: Path) -> Tree:
    """Return the external interface of the imported version, whose source tree is `root`."""
    return {
        "kage": dict(_subcommands("kage", build_parser())),
        "exit codes": {name: value for name, value in vars(exits).items() if isinstance(value, int)},
        "API": _names(_routes()),
        "metrics": _metrics(),
        "environment": _names(sorted(_environment(root))),
        "units": {
            path.name: _names(_FILES.findall(path.read_text()))
            for path in sorted((root / "systemd").rglob("*.*"))
            if path.is_file()
        },
        "terraform": {str(path.relative_to(root)): _module(path) for path in _modules(root / "terraform")},
        "contract": {name: _members(value) for name, value in _public(contract)},
        "entry points": _entry_points(root),
        "cluster.toml": {
            f"{table} {released_name(kind)}": _keys(kind) for table, kinds in FIXED.items() for kind in kinds
        },
        "words": {
            released_name(kind): {member.name: member.value for member in kind} for kind in PUBLIC_ENUMS
        },
    }


def breaking_changes(now: Any, then: Any, where: str = "") -> Iterator[str]:
    """Yield a description of each incompatible change from `then` to `now`. An empty `then` matches
    anything.
    """
    if then == {}:
        return
    if not isinstance(then, Mapping) or not isinstance(now, Mapping):
        if now != then:
            yield f"{where}: {then!r} became {now!r}"
        return
    for name, value in then.items():
        if name == "optional":
            if value and not now.get(name):
                yield f"{where} has to be given"
        elif name not in now:
            yield f"{where}: {name} is gone"
        else:
            yield from breaking_changes(now[name], value, f"{where}: {name}" if where else name)
    for name, value in now.items():
        if name not in then and isinstance(value, Mapping) and value.get("optional") is False:
            yield f"{where}: {name} is new and has to be given"


def _names(names: Iterable[str]) -> Tree:
    return dict.fromkeys(names, True)


def _subcommands(name: str, parser: ArgumentParser) -> Iterator[tuple[str, Tree]]:
    words: Tree = {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for verb, below in action.choices.items():
                yield from _subcommands(f"{name} {verb}", below)
            continue
        about: Tree = {
            "optional": not action.required,
            "takes a value": action.nargs != 0,
            "choices": _names(map(str, action.choices or ())),
        }
        if action.default not in (None, argparse.SUPPRESS, False):  # The default may be a list.
            about["default"] = str(action.default)
        # A positional argument's index is part of its key.
        for word in action.option_strings or [f"{len(words)}: {action.dest}"]:
            words[word] = about
    yield name, words


def _routes() -> list[str]:
    agent = FakeAgent()
    return [
        f"{operation.method} {operation.path}" for operation in operations(agent, ClusterEndpoints(agent))
    ]


def _metrics() -> Tree:
    """Return the label names of each metric of a node that is the source of a mirror."""
    status, mirror = plain(filled(StatusReport)), filled(MirrorReport)
    (of_mirror,) = mirror.nodes.values()
    report = filled(StatusReport)
    if hasattr(report, "may_be_clone"):  # A possible clone exports few metrics.
        report = msgspec.structs.replace(report, may_be_clone=False)
    text = render_metrics(
        report, [type(mirror)(**{
            **{name: getattr(mirror, name) for name in mirror.__struct_fields__},
            "nodes": {status["node"]: _as_source(of_mirror)},
        })],
    )  # fmt: skip
    found: Tree = {}
    for name, labels in _SAMPLE.findall(text):
        found[name] = _names(re.findall(r'(\w+)="', labels))
    return found


def _as_source(node: Any) -> Any:
    return msgspec.structs.replace(node, details=msgspec.structs.replace(node.details, role="source"))


def _environment(root: Path) -> Iterator[str]:
    for folder in ("agent", "recovery_kits"):
        for path in (root / folder).rglob("*.py"):
            yield from _VARIABLES.findall(path.read_text())


def _modules(terraform: Path) -> list[Path]:
    return sorted({path.parent for path in terraform.rglob("variables.tf")})


def _module(folder: Path) -> Tree:
    text = "\n".join(path.read_text() for path in sorted(folder.glob("*.tf")))
    return {
        "variables": {
            name: {"optional": re.search(r"^  default\s*=", body, re.MULTILINE) is not None}
            for name, body in _VARIABLE.findall(text)
        },
        "outputs": _names(_OUTPUT.findall(text)),
    }


def _public(module: ModuleType) -> Iterator[tuple[str, Any]]:
    for name, value in vars(module).items():
        own = getattr(value, "__module__", module.__name__).startswith("recovery_kits.")
        if own and not name.startswith("_") and not isinstance(value, ModuleType):
            yield name, value


def _members(value: Any) -> Tree:
    if not isinstance(value, type):
        return {}
    members = {
        name: _parameters(getattr(value, name))
        for name, member in vars(value).items()
        if not name.startswith("_") and (callable(member) or isinstance(member, classmethod | staticmethod))
    }
    attributes = [*getattr(value, "__annotations__", {}), *vars(value)]
    return {
        **{name: {} for name in attributes if not name.startswith("_")},
        **members,
        "(made of)": _parameters(value),
    }


def _parameters(function: Any) -> Tree:
    try:
        signature = inspect.signature(function)
    except ValueError:  # An exception class without its own constructor has no signature.
        return {}
    return {
        parameter.name: {
            "optional": parameter.default is not parameter.empty
            or parameter.kind in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD},
            "kind": parameter.kind.description,
        }
        for parameter in signature.parameters.values()
    }


def _entry_points(root: Path) -> Tree:
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    return {
        "scripts": _names(project["scripts"]),
        **{group: _names(entries) for group, entries in project["entry-points"].items()},
        registry.GROUP: _names(registry.BUILT_IN),  # The registry creates the entry points of these kits.
    }


def _keys(kind: Any) -> Tree:
    return {
        key: {"optional": not parameter.required, "default": plain(parameter.default)}
        for key, parameter in parameters_of(kind).items()
    }
