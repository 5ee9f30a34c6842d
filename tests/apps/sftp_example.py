"""The files and commands of the manual's SFTP example, so that the tests run what the page prints."""

import re
import textwrap

from tests.machines.machine import PROJECT

PAGE = "examples/sftp/README.md"
_BLOCKS = re.findall(r"(?ms)^ +```\w+\n(.*?)\n +```$", (PROJECT / PAGE).read_text())
_SETTINGS, _UNIT, ACCOUNTS, DIRECTORIES, START, PROTECT, PIN, UPLOAD = map(textwrap.dedent, _BLOCKS)
# The first line of a file is a comment with its path.
FILES = {text.partition("\n")[0].removeprefix("# "): text for text in (_SETTINGS, _UNIT)}
