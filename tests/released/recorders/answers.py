"""What `kage … --json` prints, in answers.json; what it asked the agent for that, and heard, in api.json."""

import json
import sys
import tempfile
from pathlib import Path
from unittest import mock

from agent.api.client import AgentClient
from tests.released.answers import ASKING, LOOKING, answers

Exchange = dict[str, object]


def main(folder: Path) -> None:
    """Write both."""
    heard, exchange = list[Exchange](), AgentClient._exchange

    def listen(client: AgentClient, method: str, target: str, body: bytes | None) -> tuple[int, bytes]:
        status, answer = exchange(client, method, target, body)
        said = None if body is None else body.decode()
        heard.append({"asks": [method, target, said], "status": status, "answer": answer.decode()})
        return status, answer

    printed, api = {}, {}
    with tempfile.TemporaryDirectory() as scratch, mock.patch.object(AgentClient, "_exchange", listen):
        for line, answer in answers(Path(scratch)):
            printed[line] = answer
            if line in {*LOOKING, *ASKING}:
                api[line] = list(heard)
            heard.clear()
    (folder / "answers.json").write_text(json.dumps(printed, indent=1) + "\n")
    (folder / "api.json").write_text(json.dumps(api, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
