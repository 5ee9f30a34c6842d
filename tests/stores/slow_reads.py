"""Delays the reads of stored documents in a virtual cluster."""

from concurrent.futures import Future
from functools import partial

from agent.storage.documents import read_document
from tests.support.virtual_cluster.kernel import Loop, current_process


class SlowReads:
    """The reads of some stores on one host, which hang until `release` is called."""

    def __init__(self, monkeypatch, host, stores):
        self._waiting = []
        self._stores = set(stores)
        start = Loop.start_blocking_call

        def start_or_hold(loop, work):
            is_read = isinstance(work, partial) and work.func is read_document
            if not (is_read and work.args[0] in self._stores and current_process().host is host):
                return start(loop, work)
            future = Future()
            future.set_running_or_notify_cancel()
            self._waiting.append((future, work))
            return future

        monkeypatch.setattr(Loop, "start_blocking_call", start_or_hold)

    def release(self):
        assert self._waiting
        self._stores.clear()
        for future, work in self._waiting:
            future.set_result(work())
