"""Tests that the product's first decoding of a type is safe in several threads at once."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
# With msgspec's own functions, this program ends with a segmentation fault.
RACE = """
import sys, threading, msgspec
from concurrent.futures import ThreadPoolExecutor
from agent.decoding import convert, decode_json, decode_msgpack

sys.setswitchinterval(1e-6)
VALUE, barrier = {"inner": {"names": ["a"]}}, threading.Barrier(4)
JSON, MSGPACK = msgspec.json.encode(VALUE), msgspec.msgpack.encode(VALUE)

def decode(kind):
    barrier.wait(60)
    return %s.inner.names

with ThreadPoolExecutor(4) as pool:
    for _ in range(100):
        inner = msgspec.defstruct("Inner", [("names", "list[str]")])
        first, second = (msgspec.defstruct("Outer", [("inner", inner)]) for _ in range(2))
        assert list(pool.map(decode, [first, second] * 2)) == [["a"]] * 4
"""


@pytest.mark.parametrize(
    "call", ["decode_json(JSON, type=kind)", "decode_msgpack(MSGPACK, type=kind)", "convert(VALUE, kind)"]
)
def test_concurrent_first_decoding_does_not_crash(call: str) -> None:
    subprocess.run([sys.executable, "-c", RACE % call], cwd=ROOT, check=True, timeout=120)


def test_product_decodes_only_through_decoding_module() -> None:
    direct = re.compile(
        r"msgspec\.(convert|\w+\.decode|\w+\.Decoder)\b"
        r"|from msgspec\S* import .*\b(convert|decode|Decoder|json|msgpack)\b"
    )
    files = [*ROOT.glob("agent/**/*.py"), *ROOT.glob("recovery_kits/**/*.py")]
    assert [path for path in files if direct.search(path.read_text())] == [ROOT / "agent/decoding.py"]
