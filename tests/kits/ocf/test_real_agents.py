"""Tests of the `ocf` kit with Debian's resource agents and real servers on private sockets."""

import asyncio
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from agent.core.enums import Health
from agent.process.runner import Runner
from recovery_kits.ocf import OcfKit
from recovery_kits.ocf.agents import Value, installed
from recovery_kits.ocf.metadata import describe
from tests.kits.ocf.conftest import NOBODY, Host
from tests.support.capabilities import OCF_AGENTS, ROOT, needs, program, require
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, needs(OCF_AGENTS)]

APACHE = """
ServerName localhost
Listen 127.0.0.1:{port}
DefaultRuntimeDir {place}
PidFile {place}/apache.pid
ErrorLog {place}/error.log
DocumentRoot {place}/site
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule status_module /usr/lib/apache2/modules/mod_status.so
<Location /server-status>
SetHandler server-status
</Location>
"""


def processes(place: Path) -> list[psutil.Process]:
    """Return the processes whose command line or working directory contains the test's folder."""
    candidates = psutil.process_iter(["cmdline", "cwd"])
    return [
        process for process in candidates if str(place) in f"{process.info['cmdline']} {process.info['cwd']}"
    ]


def kill(victims: list[psutil.Process]) -> None:
    """Kill the processes and wait for them to exit."""
    for each in victims:
        with suppress(psutil.NoSuchProcess):
            each.kill()
    assert psutil.wait_procs(victims, timeout=10)[1] == []


@pytest.fixture
def running(place: Path) -> Iterator[Callable[[], list[psutil.Process]]]:
    """Yield a function that lists the processes of the test's server, and kill them after the test."""
    yield lambda: processes(place)
    kill(processes(place))


def page(port: int) -> bytes:
    """Fetch /index.html from the local web server and return the raw response."""
    with closing(socket.create_connection(("127.0.0.1", port), timeout=5)) as client:
        client.sendall(b"GET /index.html HTTP/1.0\r\n\r\n")
        return b"".join(iter(lambda: client.recv(4_096), b""))


@pytest.fixture
def port() -> int:
    """Return a free TCP port."""
    return free_port()


@pytest.fixture
def apache(host: Host, place: Path, port: int) -> OcfKit:
    require(program("apache2"), program("curl"))
    (place / "site").mkdir()
    (place / "site/index.html").write_text("it serves\n")
    (place / "apache.conf").write_text(APACHE.format(place=place, port=port))
    for path in (place / "site", place / "site/index.html", place / "apache.conf"):
        path.chmod(0o755)
    url = f"http://127.0.0.1:{port}/server-status"
    settings = {"configfile": f"{place}/apache.conf", "httpd": "/usr/sbin/apache2", "statusurl": url}
    return host.kit("heartbeat:apache", settings)


def test_apache_agent_starts_checks_recovers_and_stops_server(
    apache: OcfKit, port: int, running: Callable[[], list[psutil.Process]]
) -> None:
    assert asyncio.run(apache.quick_check()).health is Health.FAILED
    for _ in range(2):
        asyncio.run(apache.restore())
        assert asyncio.run(apache.quick_check()).health is Health.OK
    assert b"it serves" in page(port)
    kill(running())
    assert asyncio.run(apache.quick_check()).health is Health.FAILED
    asyncio.run(apache.recover())
    assert b"it serves" in page(port)
    for _ in range(2):
        asyncio.run(apache.remove())
        assert running() == []


def test_remove_succeeds_on_standby_without_configuration(apache: OcfKit, place: Path) -> None:
    (place / "apache.conf").unlink()
    asyncio.run(apache.remove())
    assert asyncio.run(apache.quick_check()).health is Health.FAILED


def ping(path: Path) -> bytes:
    """Send PING to Redis on its Unix socket and return the reply."""
    with closing(socket.socket(socket.AF_UNIX)) as client:
        client.settimeout(5)
        client.connect(str(path))
        client.sendall(b"PING\r\n")
        return client.recv(4_096)


@pytest.fixture
def redis(host: Host, place: Path, real_run: Runner) -> OcfKit:
    require(ROOT, program("redis-check-rdb"))
    (place / "redis.conf").write_text(f"port 0\nunixsocket {place}/redis.sock\ndir {place}\n")
    os.chown(place / "redis.conf", NOBODY, NOBODY)
    (place / "redis-server").symlink_to("/usr/bin/redis-check-rdb")  # A multi-call binary.
    parameters: dict[str, Value] = {
        "bin": f"{place}/redis-server",
        "config": f"{place}/redis.conf",
        "rundir": str(place),
        "user": "nobody",
    }
    return host.kit("heartbeat:redis", parameters, run=real_run)


def test_redis_runs_as_a_single_server(
    redis: OcfKit, place: Path, running: Callable[[], list[psutil.Process]]
) -> None:
    asyncio.run(redis.restore())
    assert ping(place / "redis.sock") == b"+PONG\r\n"
    assert {each.uids().real for each in running()} == {NOBODY}
    asyncio.run(redis.remove())
    assert running() == []


def test_installed_agents_are_listed_with_metadata(host: Host) -> None:
    known = {str(each): each for each in installed()}
    told = asyncio.run(describe(host.run, known["heartbeat:apache"]))
    assert told.summary
    assert "configfile" in [each.name for each in told.parameters]
    assert told.recommended_timeouts()["quick_check"] >= 20_000
