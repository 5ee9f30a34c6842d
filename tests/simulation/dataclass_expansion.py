"""Generation of explicit dataclass methods for the copy of the sources that mypyc compiles.

`dataclass` creates `__init__`, `__eq__` and `__hash__` at run time, so mypyc cannot compile them, and they
take a third of a simulation's time. The generated classes are not frozen. This is safe because the tests of
the interpreted core show that no code modifies a frozen instance.
"""

import ast

SUPPORTED_OPTIONS = {"frozen", "kw_only", "eq"}  # A dataclass with any other option is left unchanged.
# Exempts instances from garbage collection tracking. `rewrite_for_mypyc` adds the import.
ACYCLIC_DECORATOR = "@mypyc_attr(acyclic=True)\n"


def expand_dataclasses(source: str) -> str:
    """Return the module with explicit methods in each dataclass whose fields have simple defaults or none."""
    lines = source.splitlines()
    for definition in reversed(ast.parse(source).body):
        if isinstance(definition, ast.ClassDef) and (options := _options(definition)) is not None:
            methods = _init(definition, keywords=options.get("kw_only", False))
            options["init"] = False
            is_value = options.pop("frozen", False) and options.get("eq", True)
            if is_value:
                methods += _comparisons(definition) + _copy(definition)
                options["eq"] = False
            end = definition.end_lineno
            lines[end:end] = [f"    {line}" for line in methods]
            arguments = ", ".join(f"{name}={value}" for name, value in options.items())
            lines[definition.decorator_list[0].lineno - 1] = (
                f"{ACYCLIC_DECORATOR * is_value}@dataclass({arguments})"
            )
    return "\n".join(lines) + "\n"


def _options(class_def: ast.ClassDef) -> dict[str, bool] | None:
    """Return the options of the class's `dataclass` decorator, or None if the class must be left
    unchanged.
    """
    match class_def.decorator_list:
        case [ast.Name("dataclass")]:
            options = {}
        case [ast.Call(ast.Name("dataclass"), keywords=keywords)]:
            options = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in keywords}
        case _:
            return None
    special = ("field(", "ClassVar", "InitVar", "KW_ONLY", "def __")
    is_plain = not class_def.bases and not any(marker in ast.unparse(class_def) for marker in special)
    return options if is_plain and _fields(class_def) and set(options) <= SUPPORTED_OPTIONS else None


def _fields(class_def: ast.ClassDef) -> dict[str, str]:
    """Return the declaration of each field by its name, in a form that is also valid as a parameter."""
    found = (statement for statement in class_def.body if isinstance(statement, ast.AnnAssign))
    return {ast.unparse(declaration.target): ast.unparse(declaration) for declaration in found}


def _init(class_def: ast.ClassDef, *, keywords: bool) -> list[str]:
    fields = _fields(class_def)
    return [
        f"def __init__(self, {'*, ' * keywords}{', '.join(fields.values())}) -> None:",
        *(f"    self.{name} = {name}" for name in fields),
    ]


def _copy(class_def: ast.ClassDef) -> list[str]:
    arguments = ", ".join(f"{name}=self.{name}" for name in _fields(class_def))
    return [f"def __copy__(self) -> '{class_def.name}':", f"    return {class_def.name}({arguments})"]


def _comparisons(class_def: ast.ClassDef) -> list[str]:
    fields = _fields(class_def)
    same = " and ".join(f"self.{name} == other.{name}" for name in fields)
    return [
        "def __eq__(self, other: object) -> bool:",
        f"    return self is other or (isinstance(other, {class_def.name}) and {same})",
        "def __hash__(self) -> int:",
        f"    return hash(({''.join(f'self.{name}, ' for name in fields)}))",
    ]
