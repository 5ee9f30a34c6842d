"""Tests of updates of a running HAProxy: concurrent ones, its death during one, and the settings it keeps."""

import asyncio
import os
import signal
import socket
import ssl

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from recovery_kits.contract import KitError, Tools
from recovery_kits.haproxy import HaproxyKit, HaproxyParameters
from recovery_kits.haproxy.proxy import Proxy
from tests.kits.haproxy.certificate_files import make_pem
from tests.kits.haproxy.clients import admin_command, admin_socket_path, free_address, serving

POOL = Pool("shop", PoolTable(members=("127.0.7.2:9",)))


def test_concurrent_updates_reload_once(tools: Tools, monkeypatch: pytest.MonkeyPatch) -> None:
    signal_reload, results = Proxy._signal_reload, list[bool]()

    def record(proxy: Proxy, master: int) -> bool:
        results.append(is_sent := signal_reload(proxy, master))
        return is_sent

    async def restore_all() -> None:
        await asyncio.gather(first.restore(), first.restore(), second.restore())

    monkeypatch.setattr(Proxy, "_signal_reload", record)
    with serving(tools, POOL) as at:
        changed = HaproxyParameters(listen=(at, free_address()), pool=POOL)
        first, second = HaproxyKit(changed, tools), HaproxyKit(changed, tools)
        asyncio.run(restore_all())
        asyncio.run(first.quick_check())
        (worker,) = first.processes()
        assert f"\nPid: {worker}\n" in admin_command(admin_socket_path(tools), "show info")
    assert results.count(True) == 1


def test_reload_fails_as_soon_as_haproxy_dies(tools: Tools, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Proxy, "_signal_reload", lambda _, master: os.kill(master, signal.SIGKILL) or True)
    with serving(tools, POOL) as at:
        kit = HaproxyKit(HaproxyParameters(listen=(at,), pool=POOL, http2=False), tools)
        # A command that is in progress at that moment fails with its own error.
        with pytest.raises(KitError, match=r"exited during a reload|Broken pipe"):
            asyncio.run(kit._update("attend"))


def test_client_without_server_name_keeps_http2_after_certificate_update(tools: Tools) -> None:
    certificate, key = make_pem("shop.test")
    (file := tools.site.runtime_dir / "shop.pem").write_bytes(certificate + key)
    context = ssl.create_default_context(cadata=certificate.decode())
    context.check_hostname = False
    context.set_alpn_protocols(["h2"])
    with serving(tools, POOL, certificates=file) as at:
        asyncio.run(
            HaproxyKit(HaproxyParameters(listen=(at,), pool=POOL, certificates=file), tools).restore()
        )
        with socket.create_connection((at.host, at.port), 60) as plain, context.wrap_socket(plain) as tls:
            assert tls.selected_alpn_protocol() == "h2"
