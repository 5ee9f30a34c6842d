"""Writes Terraform resources in HCL, with the layout of `terraform fmt`."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

_Addresses = Mapping[tuple[str, str], str]  # The address of each resource, by its kind and name.


@dataclass(frozen=True)
class Block:
    """A nested block, such as `attribute { ... }`."""

    arguments: Mapping[str, Any]


@dataclass(frozen=True)
class Json:
    """A document that is written as a call of `jsonencode`."""

    document: Mapping[str, Any]


@dataclass(frozen=True)
class Link:
    """An attribute of another resource. It is a reference if that resource is in the same code."""

    kind: str
    attribute: str
    value: str  # This is also the `name` of the other resource.


@dataclass(frozen=True)
class Resource:
    """A Terraform resource. Arguments that are empty mappings are omitted."""

    kind: str
    name: str  # Any text that distinguishes it from the account's other resources of this kind.
    arguments: Mapping[str, Any]
    import_id: str = ""  # This is empty unless the resource exists.

    @property
    def label(self) -> str:
        """Return the resource's name as a Terraform identifier."""
        name = self.name.rpartition(":")[2] if self.name.startswith("arn:") else self.name
        return re.sub(r"[^A-Za-z0-9-]", "_", name)


def quote(text: str) -> str:
    """Return a string literal in which Terraform interpolates nothing."""
    return json.dumps(text, ensure_ascii=False).replace("${", "$${").replace("%{", "%%{")


def render(resources: list[Resource]) -> Iterator[str]:
    """Yield the block of each resource, and an `import` block for each that exists."""
    addresses = {(item.kind, item.name): f"{item.kind}.{item.label}" for item in resources}
    for item in resources:
        yield f'resource "{item.kind}" "{item.label}" {_render_body(item.arguments, "", addresses)}'
        if item.import_id:
            yield f"import {{\n  to = {addresses[item.kind, item.name]}\n  id = {quote(item.import_id)}\n}}"


def _render_value(value: Any, indent: str, addresses: _Addresses) -> str:
    match value:
        case Link(kind, attribute, name):
            return f"{addresses[kind, name]}.{attribute}" if (kind, name) in addresses else quote(name)
        case Json(document):
            return f"jsonencode({_render_value(document, indent, addresses)})"
        case Block(arguments):
            return _render_body(arguments, indent, addresses)
        case Mapping():
            return _render_body({quote(key): item for key, item in value.items()}, indent, addresses)
        case list() | tuple():
            inner = indent + "  "
            parts = [_render_value(item, inner, addresses) for item in value]
            if len(parts) < 2 and "\n" not in "".join(parts):
                return f"[{''.join(parts)}]"
            return "[\n" + "".join(f"{inner}{part},\n" for part in parts) + f"{indent}]"
    return quote(value) if isinstance(value, str) else json.dumps(value)


def _render_body(arguments: Mapping[str, Any], indent: str, addresses: _Addresses) -> str:
    texts = {
        key: _render_value(value, indent + "  ", addresses) for key, value in arguments.items() if value != {}
    }
    short = [key for key, text in texts.items() if "\n" not in text]
    lines = [f"{key:{max(map(len, short))}} = {texts[key]}" for key in short]
    lines += [
        f"{key} {'' if isinstance(arguments[key], Block) else '= '}{text}"
        for key, text in texts.items()
        if key not in short
    ]
    return "{\n" + "".join(f"{indent}  {line}\n" for line in lines) + f"{indent}}}"
