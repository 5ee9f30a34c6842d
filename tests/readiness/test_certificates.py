"""Tests the warning about the expiry of the certificates of the console and of applications."""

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


def pem(age_days: int, days_left: int, subject: str = "a", issuer: str = "a") -> bytes:
    key, now = Ed25519PrivateKey.generate(), datetime.now(UTC)
    names = [x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, subject)]
    period = now - timedelta(days=age_days), now + timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        *names, key.public_key(), 1, *(time.replace(tzinfo=None) for time in period)
    )
    if subject != issuer:
        is_authority = subject != "shop"
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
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


@pytest.mark.parametrize(
    ("chain", "is_reported"),
    [
        pytest.param([(900, -1, "issuer", "root")], True, id="expired issuer"),
        pytest.param([(900, 10, "issuer", "root")], True, id="expiring issuer"),
        pytest.param([(900, 30, "issuer", "root")], False, id="valid issuer"),
        pytest.param([(900, -1, "issuer", "root"), (5, 900, "issuer", "root")], False, id="renewed issuer"),
        pytest.param([(5, 900, "issuer", "root"), (900, -1, "root", "old")], False, id="cross-signed root"),
        pytest.param([(900, -1, "issuer", "issuer")], False, id="root that the clients have themselves"),
        pytest.param(
            [(5, 900, "issuer", "issuer"), (900, -1, "issuer", "old")], False, id="root as the issuer"
        ),
    ],
)
@on_loop
async def test_valid_certificate_is_reported_only_if_its_intermediate_expires(
    tmp_path: Path, chain: list[tuple[int, int, str, str]], is_reported: bool
) -> None:
    path, conditions = tmp_path / "chain.pem", make_conditions()
    path.write_bytes(pem(0, 365, "shop", "issuer") + b"".join(pem(*member) for member in chain))
    config = make_config(console=SimpleNamespace(table=SimpleNamespace(certificate=str(path))))
    await CertificateMonitor(
        make_context("a", config, conditions=conditions), lambda _: Scope(), lambda _: ComparedList()
    ).check()
    until = f"{datetime.now(UTC) + timedelta(days=365):%Y-%m-%d}"
    assert [until not in in_english(item.text) for item in conditions.active()] == [True] * is_reported


@on_loop
async def test_short_lived_intermediate_does_not_hide_an_expiring_certificate(tmp_path: Path) -> None:
    path, conditions = tmp_path / "chain.pem", make_conditions()
    path.write_bytes(pem(355, 10, "shop", "issuer") + pem(11, 9, "issuer", "root"))
    config = make_config(console=SimpleNamespace(table=SimpleNamespace(certificate=str(path))))
    await CertificateMonitor(
        make_context("a", config, conditions=conditions), lambda _: Scope(), lambda _: ComparedList()
    ).check()
    assert len(conditions.active()) == 1


@on_loop
async def test_chain_without_a_server_certificate_may_have_an_expired_cross_signed_root(
    tmp_path: Path,
) -> None:
    path, conditions = tmp_path / "chain.pem", make_conditions()
    path.write_bytes(pem(5, 900, "issuer", "root") + pem(900, -1, "root", "old"))
    config = make_config(console=SimpleNamespace(table=SimpleNamespace(certificate=str(path))))
    await CertificateMonitor(
        make_context("a", config, conditions=conditions), lambda _: Scope(), lambda _: ComparedList()
    ).check()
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
