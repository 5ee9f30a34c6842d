"""Describes a serialized type by its encoded field names and values, without any Python name."""

from typing import Any

from msgspec import inspect


def schema(hint: Any) -> dict[str, Any]:
    """Return the schema of a type that msgspec encodes, as a tree for `offered.breaking_changes`."""
    return _describe(inspect.type_info(hint), ())


def _describe(info: inspect.Type, outer: tuple[inspect.Type, ...]) -> dict[str, Any]:  # noqa: C901 (a case per type)
    if any(info is enclosing for enclosing in outer):
        return {"recursive": True}
    outer = (*outer, info)
    match info:
        case inspect.Metadata():
            return _describe(info.type, outer)
        case inspect.UnionType():
            return {kind: tree for member in info.types for kind, tree in _describe(member, outer).items()}
        case inspect.StructType(array_like=False) if info.tag is not None:
            fields = {field.encode_name: _field(field, outer) for field in info.fields}
            # In a union, "object" is the last struct, which is all that the releases before 0.5.0 recorded.
            return {"object": fields, f"{info.tag_field} {info.tag}": fields}
        case inspect.NamedTupleType() | inspect.StructType(array_like=True):
            return {"array": {str(index): _field(field, outer) for index, field in enumerate(info.fields)}}
        case inspect.StructType() | inspect.DataclassType():
            return {"object": {field.encode_name: _field(field, outer) for field in info.fields}}
        case inspect.EnumType():
            return {"one of": {str(member.value): True for member in info.cls}}
        case inspect.LiteralType():
            return {"one of": {str(value): True for value in info.values}}
        case inspect.TupleType():
            return {
                "array": {str(index): _describe(item, outer) for index, item in enumerate(info.item_types)}
            }
        case inspect.CollectionType():
            return {"list": _describe(info.item_type, outer)}
        case inspect.DictType():
            return {"keys": _describe(info.key_type, outer), "values": _describe(info.value_type, outer)}
        case _:
            return {type(info).__name__.removesuffix("Type").lower(): True}


def _field(field: inspect.Field, outer: tuple[inspect.Type, ...]) -> dict[str, Any]:
    return {"optional": not field.required, **_describe(field.type, outer)}
