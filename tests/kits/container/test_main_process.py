"""Tests of the search for a container's processes."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from recovery_kits.container.main_process import MainProcess


def test_family_includes_child_of_another_thread():
    """Programs in Java and Go start their children from any thread."""
    if not os.access(f"/proc/self/task/{os.getpid()}/children", os.R_OK):
        pytest.skip("this kernel does not list the children of a thread")
    with (
        ThreadPoolExecutor(1) as thread,
        thread.submit(subprocess.Popen, ["cat"], stdin=subprocess.PIPE).result() as child,
    ):
        main = MainProcess.find(os.getpid())
        assert main is not None
        assert child.pid in main.family(of_all_threads=True)
