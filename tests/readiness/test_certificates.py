"""Tests the warning about the expiry of the certificates of the console and of applications."""

from __future__ import annotations

import os
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.i18n import in_english
from agent.readiness.certificates import CertificateMonitor
from agent.readiness.comparison.compared_list import ComparedList
from agent.readiness.comparison.scope import Scope
from tests.support.services import make_conditions, make_config, make_context
from tests.support.waiting import on_loop


def pem(age_days: int, days_left: int) -> bytes:
    key, name, now = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=a"), datetime.now(UTC)
    period = now - timedelta(days=age_days), now + timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, *(time.replace(tzinfo=None) for time in period)
    )
    return builder.sign(key, None).public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize(
    ("age_days", "days_left", "is_reported"),
    [(80, 10, True), (90, -1, True), (5, 1, True), (60, 30, False), (4, 2, False)],
)
@on_loop
async def test_certificate_is_reported_from_its_last_days_until_it_is_renewed(
    tmp_path: Path, age_days: int, days_left: int, is_reported: bool
) -> None:
    path, conditions = tmp_path / "cert.pem", make_conditions()
    config = make_config(console=SimpleNamespace(table=SimpleNamespace(certificate=str(path))))
    watcher = CertificateMonitor(
        make_context("a", config, conditions=conditions), lambda _: Scope(), lambda _: ComparedList()
    )
    await watcher.check()
    assert conditions.active() == [], "a node without the file runs no console"
    path.write_bytes(pem(age_days, days_left))
    await watcher.check()
    assert [str(path) in in_english(item.text) for item in conditions.active()] == [True] * is_reported
    assert [item.kind.lasting.health for item in conditions.active()] == ["healthy"] * is_reported
    path.write_bytes(pem(0, 90) + pem(900, -100))  # Clients do not need an expired cross-signed root.
    await watcher.check()
    assert conditions.active() == []


@on_loop
async def test_certificate_of_application_degrades_health_only_if_it_is_named(tmp_path: Path) -> None:
    for name in ("compared", "used", "found", "accepted", "declared"):
        (tmp_path / name).write_bytes(pem(80, 10))
    (tmp_path / "roots").write_bytes(pem(900, -100) + pem(0, 900))
    (tmp_path / "settings").write_text("port = 443")
    (tmp_path / "link").symlink_to("found")
    os.mkfifo(tmp_path / "pipe")
    cluster = SimpleNamespace(hierarchies=[SimpleNamespace(name="app", nodes=["a"])])
    compare, uses = (tmp_path / "compared", tmp_path / "**"), (tmp_path / "used", tmp_path / "pipe")
    config, conditions = make_config(), make_conditions()
    context = SimpleNamespace(me="a", config=replace(config, cluster=cluster), conditions=conditions)
    await CertificateMonitor(
        context,
        lambda _: Scope([tmp_path / "accepted"]),
        lambda _: ComparedList(compare, uses, [tmp_path / "declared"]),
    ).check()
    health = {Path(item.subject).name: item.kind.lasting.health for item in conditions.active()}
    assert health == {"compared": "degraded", "used": "degraded", "declared": "degraded", "found": "healthy"}


@on_loop
async def test_certificate_of_renewed_site_degrades_health(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("agent.readiness.certificates.RENEWED_LINKS", tmp_path / "live")
    (site := tmp_path / "live/shop").mkdir(parents=True)
    (tmp_path / "cert1.pem").write_bytes(pem(90, -1))
    (site / "cert.pem").symlink_to("../../cert1.pem")
    cluster = SimpleNamespace(hierarchies=[SimpleNamespace(name="app", nodes=["a"])])
    config, conditions = make_config(), make_conditions()
    context = SimpleNamespace(me="a", config=replace(config, cluster=cluster), conditions=conditions)
    await CertificateMonitor(context, lambda _: Scope(), lambda _: ComparedList([site / "**"])).check()
    assert "degraded" in [item.kind.lasting.health for item in conditions.active()]
