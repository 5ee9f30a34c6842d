"""Tests of changes to a running HAProxy: backends, certificates, reloads, and replacement after a freeze."""

import asyncio
import http.client
import os
import re
import shutil
import signal
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network
from typing import Any
from unittest.mock import AsyncMock

import psutil
import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.config.schema.rules import Rule, RuleTable
from recovery_kits.contract import Health, KitError, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import (
    BackgroundClient,
    admin_command,
    admin_socket_path,
    free_address,
    http_get,
    pool_stats,
    run_until,
)
from tests.kits.haproxy.conftest import FakeBackend, running
from tests.support.services import make_kit_conditions
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow
Members = tuple[FakeBackend, FakeBackend]


class Balancer:
    """A load balancer whose configuration a test changes, as the agent does, by creating a new kit."""

    def __init__(self, tools: Tools) -> None:
        self.events, self.at = list[str](), free_address()
        self.tools = replace(
            tools,
            conditions=make_kit_conditions(lambda event, _text: self.events.append(event)),
            tell_pool=lambda event, _text: self.events.append(event),
            site=replace(
                tools.site, nodes={tools.node: ("127.0.0.1",)}, state_dir=tools.site.state_dir / "state"
            ),
            secrets=lambda _purpose: (bytes(32),),
        )
        self.parameters: dict[str, Any] = {"listen": (self.at,), "peer_port": free_address().port}
        self.configure("127.0.7.1:1")

    def configure(self, *members: str, **settings: Any) -> HaproxyKit:
        table = PoolTable(members=members, check_path="/health", check_expect="ready", balance="round-robin")
        pool = Pool("shop", replace(table, **settings))
        self.kit = HaproxyKit(HaproxyParameters(pool=pool, **self.parameters), self.tools)
        return self.kit

    def start(self, *members: str, **settings: Any) -> int:
        asyncio.run(self.configure(*members, **settings).restore())
        return self.worker()

    def attend_until(self, condition: Callable[[], object]) -> None:
        asyncio.run(run_until(self.kit.attend(), condition))

    def command(self, line: str) -> str:
        return admin_command(admin_socket_path(self.tools), line)

    def worker(self) -> int:
        return int(re.findall(r"^Pid: (\d+)", self.command("show info"), re.MULTILINE)[0])

    def has_failed(self, backend: FakeBackend) -> bool:
        return any(
            stats.name == backend.at and "Layer7" in stats.why for stats in pool_stats(self.tools).members
        )

    def certificate(self, name: str | None) -> bytes:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with context.wrap_socket(self.connect(), server_hostname=name) as connection:
            return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"").encode()

    def connect(self) -> socket.socket:
        return socket.create_connection((self.at.host, self.at.port), timeout=20)


@pytest.fixture
def balancer(tools: Tools, monkeypatch: pytest.MonkeyPatch) -> Iterator[Balancer]:
    monkeypatch.setattr("recovery_kits.haproxy.kit.POLL_INTERVAL_S", 0.05)
    balancer = Balancer(tools)
    yield balancer
    asyncio.run(balancer.kit.force_remove())


def get(connection: http.client.HTTPConnection) -> str:
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


@pytest.mark.parametrize("affinity", ["active", "passive"])
def test_added_backend_gets_affinity_without_reload(
    balancer: Balancer, members: Members, affinity: str
) -> None:
    worker = balancer.start(members[0].at, affinity=affinity)
    balancer.configure(members[0].at, f"{members[1].at} weight 3", affinity=affinity)
    cookies = dict[str, str]()
    balancer.attend_until(lambda: cookies.clear() or http_get(balancer.at, "/login", cookies) == "app-02")
    assert {http_get(balancer.at, "/", cookies) for _ in range(8)} == {"app-02"}
    assert [stats.weight for stats in pool_stats(balancer.tools).members] == [1, 3]
    assert (balancer.worker(), balancer.events) == (worker, [])

    assert balancer.start(members[1].at, members[0].at, affinity=affinity, queue_within_ms=999) != worker
    if affinity == "active":
        assert {http_get(balancer.at, "/", cookies) for _ in range(8)} == {"app-02"}


@pytest.mark.parametrize("other_change", [{}, {"queue_within_ms": 999}], ids=["runtime", "reload"])
def test_backend_gets_no_request_before_it_passes_a_check(
    balancer: Balancer, members: Members, other_change: dict[str, int]
) -> None:
    good, warming = members
    warming.health = "starting"
    balancer.start(good.at)
    with BackgroundClient(lambda: http_get(balancer.at)) as client:
        kit = balancer.configure(good.at, warming.at, **other_change)
        balancer.attend_until(lambda: balancer.has_failed(warming))
        asyncio.run(kit.control("drain", {"name": warming.at, "now": "yes"}))
        asyncio.run(kit.control("end-drain", {"name": warming.at}))
        count = len(client.answers)
        balancer.attend_until(lambda: len(client.answers) > count + 20)
        assert warming.requested_paths == []
        warming.health = "ready"
        balancer.attend_until(lambda: "app-02" in client.answers)
    assert client.errors == []


def test_replacing_all_backends_causes_no_gap(balancer: Balancer, members: Members) -> None:
    balancer.parameters["reload_grace_ms"] = 1_000
    worker = balancer.start(members[0].at)
    with BackgroundClient(lambda: http_get(balancer.at)) as client:
        balancer.configure(members[1].at)
        balancer.attend_until(lambda: members[0].at not in balancer.command("show servers state"))
    assert (client.errors, client.answers[-1], balancer.worker(), balancer.events) == (
        [],
        "app-02",
        worker,
        [],
    )


def test_connection_outlives_removal_of_its_backend_and_reload_but_not_remove(
    balancer: Balancer, members: Members
) -> None:
    worker = balancer.start(members[0].at, protocol="tcp", check="http")
    with closing(http.client.HTTPConnection(balancer.at.host, balancer.at.port, 20)) as stream:
        assert get(stream) == "app-01"
        kit = balancer.configure(members[1].at, protocol="tcp", check="http")
        balancer.attend_until(lambda: [row["name"] for row in kit.details()["members"]] == [members[1].at])
        assert (get(stream), http_get(balancer.at), balancer.worker()) == ("app-01", "app-02", worker)

        assert balancer.start(members[1].at, protocol="tcp", check="http", queue_within_ms=999) != worker
        assert get(stream) == "app-01"
        asyncio.run(balancer.kit.remove())
        with pytest.raises(ConnectionError):
            get(stream)
    assert balancer.worker() != worker, "the current worker keeps running as a standby"


def test_removed_backend_can_return_before_it_is_deleted(balancer: Balancer, members: Members) -> None:
    worker = balancer.start(members[0].at, members[1].at)
    balancer.configure(members[0].at)
    balancer.attend_until(lambda: ",MAINT," in balancer.command("show stat"))
    balancer.configure(members[0].at, members[1].at)
    balancer.attend_until(lambda: http_get(balancer.at) == "app-02")
    assert balancer.worker() == worker


def test_only_new_worker_receives_commands_after_reload(balancer: Balancer, members: Members) -> None:
    balancer.parameters["raw"] = ("global: grace 1s",)  # The old worker is slow to stop, as on a busy host.
    old_worker = balancer.start(members[0].at)
    worker = balancer.start(members[0].at, queue_within_ms=999)
    assert {balancer.worker() for _ in range(100)} == {worker} != {old_worker}


def test_reloads_in_quick_succession_need_no_master_socket(
    balancer: Balancer, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without these delays, a reload begins while HAProxy's master is still finishing the previous one.
    monkeypatch.setattr("recovery_kits.haproxy.proxy._POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr("recovery_kits.haproxy.proxy.Proxy.check_config", AsyncMock())
    workers = [balancer.start(members[0].at)]
    for timeout_ms in range(900, 910):
        admin_socket_path(balancer.tools).with_name("master").unlink(missing_ok=True)
        workers.append(balancer.start(members[0].at, queue_within_ms=timeout_ms))
    assert len(set(workers)) == len(workers)


def test_reload_reports_that_worker_has_exited(
    balancer: Balancer, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    balancer.start(members[0].at)
    unused_pid = 2**22  # Linux allocates only lower PIDs.
    monkeypatch.setattr(
        "recovery_kits.haproxy.proxy.Proxy._current_worker", AsyncMock(return_value=unused_pid)
    )
    with pytest.raises(KitError, match=f"its worker process {unused_pid} has exited"):
        balancer.start(members[0].at, queue_within_ms=999)


def test_reload_grace_limits_old_connections(balancer: Balancer, members: Members) -> None:
    balancer.parameters["reload_grace_ms"] = 1_000
    balancer.start(members[0].at, protocol="tcp", check="http")
    with closing(http.client.HTTPConnection(balancer.at.host, balancer.at.port, 20)) as stream:
        assert get(stream) == "app-01"
        balancer.start(members[0].at, protocol="tcp", check="http", queue_within_ms=999)
        assert stream.sock.recv(1) == b""


def test_client_hash_is_independent_of_order_of_additions(balancer: Balancer, members: Members) -> None:
    def assignment() -> list[str]:
        return [http_get(balancer.at, source=f"127.0.8.{host}") for host in range(1, 30)]

    worker = balancer.start(members[1].at, balance="client")
    balancer.configure(members[0].at, members[1].at, balance="client")
    balancer.attend_until(
        lambda: [stats.state for stats in pool_stats(balancer.tools).members] == ["up", "up"]
    )
    assert balancer.worker() == worker
    before = assignment()
    asyncio.run(balancer.kit.force_remove())
    balancer.start(members[0].at, members[1].at, balance="client")
    assert assignment() == before


def test_reordering_first_alive_backends_falls_back_to_reload(balancer: Balancer, members: Members) -> None:
    first, second, third = members[0].at, members[1].at, str(free_address())
    worker = balancer.start(first, second, balance="first-alive")
    assert balancer.start(first, second, third, balance="first-alive") == worker
    assert balancer.start(first, third, second, balance="first-alive") != worker
    assert [stats.name for stats in pool_stats(balancer.tools).members] == [first, third, second]


def test_enabling_tls_to_backends_overrides_saved_state(balancer: Balancer) -> None:
    pem = balancer.tools.site.runtime_dir / "member's ca.pem"
    pem.write_bytes(b"".join(make_pem("shop.test")))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    settings = {"tls_authority": pem, "tls_name": "shop.test"}
    with running(FakeBackend("one", context)) as first, running(FakeBackend("two", context)) as second:
        first.handle_error = lambda *_: None  # type: ignore[method-assign]  # It first receives cleartext.
        balancer.start(first.at)
        worker = balancer.start(first.at, **settings)
        balancer.attend_until(lambda: pool_stats(balancer.tools).members[0].answers)
        assert http_get(balancer.at) == "one"
        balancer.configure(first.at, second.at, **settings)
        balancer.attend_until(lambda: http_get(balancer.at) == "two")
        assert balancer.worker() == worker


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_ca_bundle_saved_on_windows_is_read_completely(balancer: Balancer, encoding: str) -> None:
    folder, (certificate, key) = balancer.tools.site.runtime_dir, make_pem("shop.test")
    (folder / "member.pem").write_bytes(certificate + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "member.pem")
    authorities = (make_pem("other.test")[0], certificate)
    bundle = folder / "bundle.pem"
    bundle.write_bytes(b"".join(pem.decode().replace("\n", "\r\n").encode(encoding) for pem in authorities))
    with running(FakeBackend("one", context)) as first, running(FakeBackend("two", context)) as second:
        assert asyncio.run(balancer.configure(first.at, tls_authority=bundle).validate()) == []
        worker = balancer.start(first.at, tls_authority=bundle)
        assert http_get(balancer.at) == "one"
        balancer.configure(first.at, second.at, tls_authority=bundle)
        balancer.attend_until(lambda: http_get(balancer.at) == "two")
        assert balancer.worker() == worker


def test_ca_file_without_certificate_is_rejected_by_name(balancer: Balancer) -> None:
    (file := balancer.tools.site.runtime_dir / "authority.der").write_bytes(b"0\x82\x03\r\n\xff")
    (finding,) = asyncio.run(balancer.configure("127.0.7.1:1", tls_authority=file).validate())
    assert str(file) in finding.output


def test_certificates_change_without_reload_and_survive_reboot(balancer: Balancer, members: Members) -> None:
    (source := balancer.tools.site.runtime_dir / "tls").mkdir()
    balancer.parameters["certificates"] = source

    def install(file: str, name: str, **validity: Any) -> bytes:
        certificate, key = make_pem(name, **validity)
        (source / file).write_bytes(certificate + b"\n" + key)
        return certificate

    with pytest.raises(KitError, match="there is no usable certificate"):
        balancer.start(members[0].at)
    balancer.events.clear()
    install("a.pem", "shop.test")
    worker = balancer.start(members[0].at)
    expired = install("b.pem", "www.blog.test", days=(-9, -1))
    balancer.attend_until(lambda: balancer.certificate("www.blog.test") == expired)
    shop, blog = install("a.pem", "shop.test"), install("c.pem", "*.blog.test")
    names = (None, "unknown.test", "shop.test", "www.blog.test")
    balancer.attend_until(lambda: list(map(balancer.certificate, names)) == [shop, shop, shop, blog])
    (source / "c.pem").write_bytes(b"")
    balancer.attend_until(lambda: "certificate-rejected" in balancer.events)
    assert (balancer.worker(), balancer.events) == (
        worker,
        ["certificate-expiring", "certificate-rejected"],
    )
    assert [found.kind.value for found in balancer.tools.conditions.table.active()] == [
        "certificate-rejected"
    ]
    assert ["c.pem is empty" in finding.problem for finding in asyncio.run(balancer.kit.validate())] == [True]

    asyncio.run(balancer.kit.force_remove())
    shutil.rmtree(admin_socket_path(balancer.tools).parent)
    balancer.start(members[0].at)
    assert list(map(balancer.certificate, names)) == [shop, shop, shop, blog]
    asyncio.run(balancer.kit.withdraw())
    assert not list(balancer.tools.site.state_dir.rglob("*.pem"))


@pytest.mark.parametrize("kind", ["large", "stapled"])
def test_certificate_that_runtime_api_cannot_take_causes_reload(
    balancer: Balancer, members: Members, kind: str
) -> None:
    balancer.parameters["certificates"] = file = balancer.tools.site.runtime_dir / "shop.pem"
    file.write_bytes(b"".join(make_pem("shop.test")))
    worker = balancer.start(members[0].at)
    aliases = [f"alias-{number:020}.shop.test" for number in range(400 if kind == "large" else 0)]
    certificate, key = make_pem("shop.test", *aliases)
    file.write_bytes(certificate + key)
    if kind == "stapled":
        file.with_name("shop.pem.issuer").write_bytes(certificate)
        file.with_name("shop.pem.ocsp").touch()
    reloaded = balancer.start(members[0].at)
    assert (balancer.certificate("shop.test"), reloaded == worker) == (certificate, False)
    assert balancer.start(members[0].at) == reloaded, "a restarted agent does not reload again"


def test_frozen_haproxy_fails_its_check_and_is_replaced(
    balancer: Balancer, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = balancer.start(members[0].at)
    monkeypatch.setattr("recovery_kits.haproxy.kit.RESPONSE_TIMEOUT_S", 0.1)
    os.kill(worker, signal.SIGSTOP)
    check = asyncio.run(balancer.kit.quick_check())
    assert check.health is Health.FAILED
    assert "no response within" in check.why
    asyncio.run(balancer.kit.recover())
    assert http_get(balancer.at) == "app-01"


@pytest.mark.parametrize(("timeout_s", "health"), [(60, Health.UNKNOWN), (0, Health.FAILED)])
def test_silent_haproxy_fails_its_check_only_once_its_reload_has_timed_out(
    balancer, members, monkeypatch, timeout_s, health
):
    worker, kit, signals = balancer.start(members[0].at), balancer.kit, []

    def stall_instead_of_reloading(master):
        os.kill(worker, signal.SIGSTOP)
        # The worker's other threads respond until one thread has handled the signal.
        wait_until(lambda: psutil.Process(worker).status() == psutil.STATUS_STOPPED)
        signals.append(master)
        return True

    async def check_during_reload():
        await kit.restore()
        monkeypatch.setattr("recovery_kits.haproxy.kit.RESPONSE_TIMEOUT_S", 0.1)
        monkeypatch.setattr("recovery_kits.haproxy.proxy._RELOAD_TIMEOUT_S", timeout_s)
        monkeypatch.setattr(kit._proxy, "_signal_reload", stall_instead_of_reloading)
        await run_until(kit._replace_worker(), lambda: signals and kit._proxy.waiting_s)
        return await kit.quick_check()

    assert asyncio.run(check_during_reload()).health is health


def test_reload_that_is_cancelled_while_it_signals_haproxy_still_counts(balancer, members, monkeypatch):
    balancer.start(members[0].at)
    kit = balancer.kit
    signalled = threading.Event()
    cancelled = threading.Event()

    def signal_slowly(master):
        signalled.set()
        return cancelled.wait(20)

    async def cancel_reload():
        monkeypatch.setattr(kit._proxy, "_signal_reload", signal_slowly)
        await run_until(kit._replace_worker(), signalled.is_set)
        cancelled.set()

    asyncio.run(cancel_reload())
    assert kit._proxy.is_reloading


def test_check_counts_the_time_for_which_polls_have_waited(
    balancer: Balancer, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, timeouts = balancer.start(members[0].at), list[float]()
    monkeypatch.setattr("recovery_kits.haproxy.kit.RESPONSE_TIMEOUT_S", 0.2)
    wait = asyncio.wait

    async def record_wait(tasks: Any, *, timeout: float) -> object:  # noqa: ASYNC109 (as in asyncio.wait)
        timeouts.append(timeout)
        return await wait(tasks, timeout=timeout)

    async def check_while_polling() -> Health:
        polls = asyncio.create_task(balancer.kit.control("end-drain", {"name": members[0].at}))
        await run_until(asyncio.sleep(60), lambda: balancer.kit._proxy.waiting_s > 0.4)
        monkeypatch.setattr(asyncio, "wait", record_wait)
        check = await balancer.kit.quick_check()
        polls.cancel()
        return check.health

    os.kill(worker, signal.SIGSTOP)
    assert (asyncio.run(check_while_polling()), timeouts) == (Health.FAILED, [0.05, 0.05])


def test_thousands_of_backends_and_networks_are_accepted(balancer: Balancer, members: Members) -> None:
    networks = tuple(ip_network(f"127.{100 + number // 250}.{number % 250}.0/24") for number in range(4_000))
    rule = Rule("blocked", RuleTable(answer="status 403", clients=networks))
    port = free_address().port
    many = (members[0].at, *(f"127.9.{number // 250}.{number % 250 + 1}:{port}" for number in range(3_000)))

    def kit(count: int) -> HaproxyKit:
        pool = Pool("shop", PoolTable(members=many[:count], affinity="active"), rules=(rule,))
        return HaproxyKit(HaproxyParameters(pool=pool, **balancer.parameters), balancer.tools)

    assert asyncio.run(kit(3_000).validate()) == []
    asyncio.run(kit(2_800).restore())
    worker = balancer.worker()
    asyncio.run(kit(3_000).restore())
    assert (len(pool_stats(balancer.tools).members), balancer.worker()) == (3_000, worker)
    with pytest.raises(ConnectionError, match="403"):
        http_get(balancer.at, source="127.115.249.1")


def test_restarted_instance_gets_no_request_before_it_passes_a_check(
    balancer: Balancer, members: Members
) -> None:
    stays, restarts = members
    balancer.start(stays.at, restarts.at, check_fall=100, check_interval_ms=100)
    balancer.attend_until(lambda: all(stats.answers for stats in pool_stats(balancer.tools).members))

    def place(*backends: FakeBackend, diverted: str = "") -> None:
        names = " ".join(backend.at for backend in backends)
        asyncio.run(balancer.kit.control("placed", {"name": names, "diverted": diverted, "for_s": "600"}))

    place(stays, diverted=restarts.at)
    restarts.health = "starting"
    place(stays)
    place(stays, restarts)
    assert {http_get(balancer.at) for _ in range(4)} == {stays.name}
    restarts.health = "ready"
    balancer.attend_until(lambda: http_get(balancer.at) == restarts.name)


def test_drain_waits_for_request_in_old_process_while_master_does_not_respond(
    balancer: Balancer, members: Members
) -> None:
    backend, master = members[0], admin_socket_path(balancer.tools).with_name("master")
    balancer.start(backend.at)
    backend.may_respond.clear()

    def drain() -> tuple[int, str]:
        asyncio.run(balancer.kit.control("drain", {"name": backend.at}))
        (stats,) = balancer.kit.details()["members"]
        return stats["under_way"], stats["drain"]

    with ThreadPoolExecutor(1) as clients:
        try:
            request = clients.submit(http_get, balancer.at)
            wait_until(lambda: backend.requested_paths)
            balancer.start(backend.at, queue_within_ms=999)
            balancer.attend_until(lambda: balancer.kit.details()["members"])
            wait_until(lambda: drain() == (1, "requests"))
            master.rename(master.with_name("moved"))
            assert drain() == (1, "requests")
            master.with_name("moved").rename(master)
        finally:
            backend.may_respond.set()
    assert request.result() == backend.name
    wait_until(lambda: drain() == (0, "done"))


@pytest.mark.parametrize(
    "settings",
    [
        {"http_version": "2", "check": "grpc", "send_proxy": "v2", "slow_start_ms": 1_000},
        {"http_version": "2", "requests_at_once": "auto", "weights": "dynamic", "affinity": "client"},
        {"protocol": "tcp", "check": "pgsql", "check_user": "lb", "send_proxy": "v1", "balance": "client"},
    ],
    ids=["grpc", "h2", "tcp"],
)
def test_backend_with_any_server_option_is_added_without_reload(
    balancer: Balancer, settings: dict[str, Any]
) -> None:
    first, second = str(free_address()), f"[::1]:{free_address().port}"
    worker = balancer.start(first, check_expect=None, **settings)
    assert balancer.start(first, second, check_expect=None, **settings) == worker
    assert len(pool_stats(balancer.tools).members) == 2


@pytest.mark.parametrize("state", ["down", "draining"])
def test_restarted_haproxy_sends_no_new_client_to_backend_that_was_out_of_rotation(
    balancer: Balancer, members: Members, state: str
) -> None:
    good, other = members
    other.health = "starting" if state == "down" else "ready"
    balancer.start(good.at, other.at)
    if state == "draining":
        asyncio.run(balancer.kit.control("drain", {"name": other.at}))
    states = ["up", state]
    balancer.attend_until(lambda: [row["state"] for row in balancer.kit.details()["members"]] == states)
    asyncio.run(balancer.kit.force_remove())
    asyncio.run(balancer.kit.recover())
    assert {http_get(balancer.at) for _ in range(4)} == {good.name}
    assert [stats.state for stats in pool_stats(balancer.tools).members] == states
    other.health = "ready"
    asyncio.run(balancer.kit.control("end-drain", {"name": other.at}))
    balancer.attend_until(lambda: http_get(balancer.at) == other.name)
