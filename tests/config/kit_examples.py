"""Valid configurations that contain the example of a built-in kit."""

import tomllib
from functools import cache
from pathlib import Path

from agent.config.layout import find_tables
from agent.config.toml.editor import TomlEditor

_KITS = Path(__file__).parents[2] / "recovery_kits"
HEADER = """[cluster]
name = "examples"
key_file = "/etc/kagemusha/cluster.key"
quorum = "none"

[aws]
region = "ap-northeast-1"

[comm_path.main]
priority = 1
db-01 = "10.0.3.11"
db-02 = "10.0.6.11"

"""


@cache
def load_example(kind: str) -> tuple[str, tuple[str, ...]]:
    """Return a configuration with the kit's example, and the key path of the kit's first resource."""
    editor = TomlEditor(HEADER + (_KITS / kind.replace("-", "_") / "example.toml").read_text())
    document = tomllib.loads(editor.text())
    resources = dict(find_tables(document, "hierarchy.*.resource.*"))
    for where, table in resources.items():
        editor.set((*where[:2], "nodes"), ["db-01", "db-02"])
        if "depends_on" in table:
            editor.delete((*where, "depends_on"))
        if "comm_path" in table:
            editor.set((*where, "comm_path"), "main")
    return editor.text(), next(where for where, table in resources.items() if table["kit"] == kind)
