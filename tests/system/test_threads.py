"""Tests that the event loop's thread starts no thread itself, and that each thread gets its priority."""

import threading

from agent.system.threads import (
    MAX_SPARE_THREADS,
    SPARE_THREADS,
    STARTER,
    ThreadPool,
    ThreadStartError,
    start_thread,
)
from tests.machines.machine import wait_until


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
            single = (start_thread("single", list), SPARE_THREADS.run("spare", list, None))
            for future in (pool.submit(calls.append, "failed"), *single):
                assert isinstance(future.exception(60), ThreadStartError)
        pool.submit(calls.append, "later")
    assert calls == ["later"]


def run_in_spare_thread(work, set_priority=None):
    return SPARE_THREADS.run("spare", work, set_priority)


def test_idle_thread_takes_the_next_call_of_its_priority():
    def other_priority():
        pass

    with STARTER.running():
        first = run_in_spare_thread(threading.current_thread).result(60)
        wait_until(lambda: run_in_spare_thread(threading.current_thread).result(60) is first, 60, "reuse")
        assert run_in_spare_thread(threading.current_thread, other_priority).result(60) is not first
    first.join(60)
    assert not first.is_alive()


def test_hung_calls_delay_no_other_and_leave_few_threads():
    released = threading.Event()

    def hang():
        released.wait(60)
        return threading.current_thread()

    with STARTER.running():
        hung = [run_in_spare_thread(hang) for _ in range(3 * MAX_SPARE_THREADS)]
        assert run_in_spare_thread(lambda: "ran").result(60) == "ran"
        released.set()
        threads = [future.result(60) for future in hung]
        wait_until(lambda: sum(map(threading.Thread.is_alive, threads)) <= MAX_SPARE_THREADS, 60, "exits")
