"""Tests of the quotations from programs and servers."""

import random

import pytest

from agent.core.messages import shorten_reason
from agent.system.quotations import replace_bodies
from recovery_kits.contract import CommandFailed

FRAMES = '  File "/opt/application/lib/python3/site-packages/application/start.py", line 12, in main\n' * 4
APACHE = "AH00526: Syntax error on line 9: Expected </Directory> but saw </VirtualHost>"


@pytest.mark.parametrize(
    ("output", "decisive"),
    [
        (f"Traceback (most recent call last):\n{FRAMES}KeyError: 'port'\n", "KeyError: 'port'"),
        (f"{'loading modules ' * 20}\ncannot bind port 80\nshutting down\n", "cannot bind port 80"),
        (f"mount: wrong fs type{', bad option' * 9}\n   see dmesg after a failed call", "mount: wrong fs"),
    ],
)
def test_shortened_command_failure_begins_with_the_decisive_line(output: str, decisive: str) -> None:
    reason = shorten_reason(str(CommandFailed(["start"], 1, output)))
    assert reason.startswith(f"start exited with code 1: {decisive}")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("got <!DOCTYPE html>\n<html><title>502 Bad Gateway</title></html>!", "got 502 Bad Gateway!"),
        ("ng</p></body></html>\ncurl failed", "(an HTML or XML document)\ncurl failed"),
        ("<Error><Code>Denied</Code><Message>a &amp; b</Message></Error>", "Denied: a & b"),
        ('500: {"error": {"code": 5, "message": "no database"}} (retry)', "500: no database (retry)"),
        ('{\n "status": "red",\n "shards": [{"id": 1}]\n}', "status=red"),
        (APACHE, APACHE),
        ('unexpected end of {"port": ', 'unexpected end of {"port": '),
    ],
)
def test_body_is_replaced_with_its_message(text: str, expected: str) -> None:
    assert replace_bodies(text) == expected


def test_any_mixture_of_fragments_is_accepted() -> None:
    fragments = ['{"a":', '{"error":', '"x"', "}", "[", "]", "1", "<html>", "</html>", "<title>", "</", "\n"]
    generator = random.Random(1)
    for _ in range(500):
        text = "".join(generator.choices(fragments, k=generator.randrange(12)))
        assert "</html>" not in replace_bodies(text)
    assert replace_bodies('{"a":' * 5_000).startswith('{"a":')
