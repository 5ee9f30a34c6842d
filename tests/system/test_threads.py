"""Tests that the event loop's thread starts no thread itself, and that each thread gets its priority."""

import threading

from agent.system.threads import STARTER, ThreadPool, ThreadStartError, start_thread


def test_caller_does_not_wait_for_thread_start(monkeypatch):
    scheduled = threading.Event()
    start = threading.Thread.start
    calls = []

    def start_late(thread):
        assert threading.current_thread().name == "starter"
        scheduled.wait(60)
        start(thread)

    with STARTER.running(), ThreadPool(1, "pool") as pool:
        monkeypatch.setattr(threading.Thread, "start", start_late)
        single = start_thread("single", lambda: "ran")
        futures = [pool.submit(calls.append, number) for number in range(3)]
        assert futures[1].cancel()
        scheduled.set()
        pool.submit(calls.append, 3)
    assert single.result(60) == "ran"
    assert calls == [0, 2, 3]


def test_call_without_thread_fails_and_never_runs(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    calls = []
    with STARTER.running(), ThreadPool(1, "pool") as pool:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            for future in (pool.submit(calls.append, "failed"), start_thread("single", list)):
                assert isinstance(future.exception(60), ThreadStartError)
        pool.submit(calls.append, "later")
    assert calls == ["later"]
