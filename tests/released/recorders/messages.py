"""Record the id and the placeholders of each message that an event can store, in messages.json."""

import json
import re
import sys
from pathlib import Path

import agent


def message_ids() -> dict[str, list[str]]:
    """Return the placeholders of each message in the English catalogue."""
    (catalogue,) = Path(agent.__file__).parent.glob("*/en.json")  # Its directory differs between releases.
    phrases = json.loads(catalogue.read_text())["phrase"]
    return {id_: sorted(set(re.findall(r"{(\w+)}", text))) for id_, text in phrases.items()}


def main(folder: Path) -> None:
    """Write messages.json, one message per line."""
    lines = (f"{json.dumps(id_)}: {json.dumps(names)}" for id_, names in message_ids().items())
    (folder / "messages.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
