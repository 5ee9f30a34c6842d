"""Tests that the malloc settings return large freed blocks to the operating system and keep socket reads
cheap.
"""

import subprocess
import sys

FREE_LARGE_BLOCKS_PROGRAM = """
from agent.system.processes.memory import tune_malloc

def resident_mb():
    with open("/proc/self/statm") as told:
        return int(told.read().split()[1]) // 256

tune_malloc()
before = resident_mb()
block = b"x" * (20 << 20)
del block  # from now on glibc alone would keep what is smaller
block, last = b"x" * (16 << 20), b"x" * 1_000
del block
print(resident_mb() - before)
"""


def test_freed_large_blocks_are_returned_to_operating_system() -> None:
    done = subprocess.run(
        [sys.executable, "-c", FREE_LARGE_BLOCKS_PROGRAM],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert int(done.stdout) < 4


SOCKET_READS_PROGRAM = """
import asyncio, resource, socket
from agent.system.processes.memory import tune_malloc

async def faults():
    ours, theirs = socket.socketpair()
    reader, _writer = await asyncio.open_connection(sock=ours)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(1_000):
        theirs.send(b"x")
        await reader.readexactly(1)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

tune_malloc()
print(asyncio.run(faults()))
"""


def test_socket_reads_cause_few_page_faults() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SOCKET_READS_PROGRAM], capture_output=True, text=True, timeout=60, check=True
    )
    assert int(done.stdout) < 100
