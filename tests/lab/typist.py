"""Run a command on a terminal in a guest, and answer its questions as an operator would.

The arguments are a JSON object, which maps the pattern of each prompt to its answer, and the command. This
program copies the terminal's output to its own, and exits with the command's code.
"""

from __future__ import annotations

import json
import os
import pty
import re
import sys


def main() -> None:
    """Run the command, and type an answer whenever the last line of its output ends with a prompt."""
    answers = json.loads(sys.argv[1])
    line = ""

    def read_and_answer(terminal: int) -> bytes:
        nonlocal line
        data = os.read(terminal, 4096)
        line = (line + data.decode(errors="replace")).rpartition("\n")[2]
        for prompt, answer in answers.items():
            if re.search(f"{prompt}$", line):
                os.write(terminal, f"{answer}\n".encode())
                line = ""
        return data

    # A terminal's input never ends, so the command must not read this program's.
    os.dup2(os.pipe()[0], 0)
    sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[2:], read_and_answer)))


if __name__ == "__main__":
    main()
