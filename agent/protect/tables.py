"""Renders the commented TOML tables that `kage protect` appends, and parses its `--check` and `--mirror`."""

import hashlib
import os
import re
import shlex
import tomllib
from collections.abc import Mapping, Sequence
from functools import reduce
from ipaddress import ip_address
from operator import getitem
from urllib.parse import urlsplit

from agent.config.deletion import without_comments
from agent.config.toml.durations import format_duration
from agent.config.toml.editor import TomlEditor
from agent.config.toml.positions import quoted, show_key
from agent.core.text.phrases import message
from agent.guided.steps import StepError
from agent.protect.options import ProtectOptions
from agent.provision.entry_points.lookup import requested
from agent.system.manual import page
from agent.terminal import exits
from agent.terminal.sentences import Sentence

MAX_TAG_LENGTH = 63
_MAX_MIRROR_NAME_LENGTH = 31
_DEFAULT_PORTS = {"http": 80, "https": 443}


def hierarchy_table(name: str, nodes: Sequence[str]) -> str:
    """Return the table of a new hierarchy."""
    comment = (
        "Added by `kage protect`. These resources run together on one of the nodes, preferably the first."
    )
    return _table(comment, ("hierarchy", name), {"nodes": list(nodes)})


def resource_table(hierarchy: str, tag: str, comment: str, keys: Mapping[str, object]) -> str:
    """Return the table of a resource. Keys whose value is None or an empty list are omitted."""
    return _table(comment, ("hierarchy", hierarchy, "resource", tag), keys)


def append(text: str, tables: str) -> str:
    """Return a configuration text with further tables at its end."""
    return text + ("" if text.endswith("\n") else "\n") + tables


def default_name(unit: str, *, has_mirror: bool = False) -> str:
    """Return the name of a unit's hierarchy, such as "app" for app.service, shortened if necessary."""
    stem = unit.rpartition(".")[0]
    name = slug(stem).lstrip("_-")
    is_limited = has_mirror or len(slug(unit)) > MAX_TAG_LENGTH
    if not is_limited or len(name) <= _MAX_MIRROR_NAME_LENGTH:
        return name
    # Instances of one template may differ only at the end, and must not join each other's hierarchy.
    suffix = "-" + hashlib.sha256(os.fsencode(stem)).hexdigest()[:8]
    return name[: _MAX_MIRROR_NAME_LENGTH - len(suffix)].rstrip("-") + suffix


def slug(text: str) -> str:
    """Replace the characters that a tag cannot contain."""
    return re.sub(r"[^A-Za-z0-9_-]+", "-", text).strip("-")


def without_resources(text: str, hierarchy: str, tags: Sequence[str]) -> str:
    """Return a configuration text without those of a hierarchy's resources `tags` that it has."""
    present = tomllib.loads(text).get("hierarchy", {}).get(hierarchy, {}).get("resource", {})
    for path in (("hierarchy", hierarchy, "resource", tag) for tag in tags if tag in present):
        editor = TomlEditor(without_comments(text, path))
        editor.delete(path)
        text = editor.text()
    return text


def with_entries(
    text: str, hierarchy: str, key: str, entries: Sequence[object], *, resource: str = ""
) -> str:
    """Return a configuration text in which the list `key` of a hierarchy or a resource also has `entries`."""
    editor, table = TomlEditor(text), ("hierarchy", hierarchy, *(("resource", resource) if resource else ()))
    present = reduce(getitem, table, editor.values).get(key, [])
    if not (new := [entry for entry in dict.fromkeys(map(str, entries)) if entry not in present]):
        return text
    editor.set_list((*table, key), [*present, *new])
    return editor.text()


def command_line(options: ProtectOptions) -> str:
    """Return the `kage protect` command that has the effect of `options`."""
    values: list[tuple[str, object]] = [
        ("--name", options.hierarchy),
        *(("--data", path.absolute()) for path in options.data),
    ]
    values += [("--mirror", options.mirror), ("--check", options.check), ("--vip", options.vip)]
    values += [("--mirror-path", options.mirror_path)]
    values += [("--export", f"{path}={client}") for path, client in options.export]
    values += [("--accept", entry) for entry in options.accept]
    values += requested(options).items()
    values += [("--backup-every", options.backup_every and format_duration(options.backup_every))]
    values += [("--copy-backups-to", options.copy_backups_to)]
    words = [str(word) for pair in values if pair[1] for word in pair]
    words += ["--no-vip"] * options.no_vip + {None: [], True: ["--route"], False: ["--no-route"]}[
        options.route
    ]
    words += ["--force"] * options.force
    words += ["--use-instance-store"] * options.use_instance_store
    words += ["--use-local-data"] * options.use_local_data
    words += {None: [], True: ["--follow"], False: ["--no-follow"]}[options.follow]
    return shlex.join(["kage", "protect", options.service, *options.more_services, *words])


def parse_check(url: str) -> dict[str, object]:
    """Convert a URL such as http://:8000/health into the keys of a `health-check` table."""
    try:
        parts = urlsplit(url)
        port = _DEFAULT_PORTS.get(parts.scheme) if parts.port is None else parts.port
        address = None if parts.hostname in {None, "localhost"} else ip_address(parts.hostname or "")
    except ValueError as error:
        raise _invalid_check(url) from error
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    is_tcp = parts.scheme == "tcp" and path == "/"
    if not (is_tcp or parts.scheme in _DEFAULT_PORTS) or not port or not parts.netloc or "@" in parts.netloc:
        raise _invalid_check(url)
    if address is not None and not address.is_loopback:
        cli = f"--check {url} names one host, but every node must check its own instance of the service"
        raise StepError(
            Sentence(message("mistake-check-host", url=url), cli=cli),
            Sentence(
                message(
                    "hint-check-host",
                    url=f"{parts.scheme}://:{port}/",
                    page=page("docs/how-to/health-checks.md"),
                )
            ),
            exits.USAGE,
            field="check",
        )
    keys: dict[str, object] = {"check": parts.scheme, "address": address and str(address), "port": port}
    return {key: value for key, value in keys.items() if value} | ({} if is_tcp else {"path": path})


def parse_disks(argument: str, nodes: Sequence[str]) -> dict[str, str]:
    """Return each node's disk, given either one path for all nodes or a list of NODE=PATH."""
    if argument.startswith("/") and "," not in argument:
        return dict.fromkeys(nodes, argument)
    pairs = [item.partition("=")[::2] for item in argument.split(",")]
    if sorted(node for node, _ in pairs) != sorted(nodes) or not all(disk[:1] == "/" for _, disk in pairs):
        example = ",".join(f"{node}=/dev/disk/by-id/DISK" for node in nodes)
        raise StepError(
            Sentence(
                message("mistake-disk-missing"),
                cli=f"--mirror {argument} does not name one disk for each node",
            ),
            Sentence(
                message("hint-blank-volume"),
                cli=f"use one absolute path for all nodes, or --mirror {example}",
            ),
            exits.USAGE,
            field=next((f"disks.{node}" for node in nodes if node not in dict(pairs)), "disks"),
        )
    return {node: dict(pairs)[node] for node in nodes}


def _invalid_check(url: str) -> StepError:
    return StepError(
        Sentence(message("mistake-check", url=url), cli=f"--check {url} is not a valid health check"),
        Sentence(message("hint-check")),
        exits.USAGE,
        field="check",
    )


def _table(comment: str, path: tuple[str, ...], keys: Mapping[str, object]) -> str:
    lines = [f"{key} = {_literal(value)}" for key, value in keys.items() if value not in (None, [])]
    return "\n".join(["", f"# {comment}", f"[{show_key(path)}]", *lines, ""])


def _literal(value: object) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {_literal(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_literal, value)) + "]"
    return str(value).lower() if isinstance(value, int) else quoted(str(value))
