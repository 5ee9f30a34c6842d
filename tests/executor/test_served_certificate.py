"""Tests of the alarm for an expired certificate behind an HTTPS check that accepts any certificate."""

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.core.enums import Phase
from agent.executor.checks.served_certificate import ServedCertificate
from tests.executor.test_health_checks import calls, health_check, more_checks, phase, texts, web_config
from tests.support.health_server import health_server
from tests.support.in_process_agent import ME
from tests.support.in_process_pair import running_node
from tests.support.waiting import on_loop, until


def load_certificate(context: ssl.SSLContext, path: Path, expiry_year: int) -> None:
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=shop")
    validity = datetime(2000, 1, 1, tzinfo=UTC), datetime(expiry_year, 1, 2, 3, 4, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *validity).sign(key, None)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + secret)
    context.load_cert_chain(path)


@pytest.mark.slow
@on_loop
async def test_expired_certificate_is_reported_until_renewed_and_restarts_nothing(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_certificate(context, tmp_path / "server.pem", 2999)
    async with health_server(tls=context) as server:
        settings = health_check(server).replace("port =", 'check = "https", port =')
        async with running_node(tmp_path / "a", ME, web_config(tmp_path, settings=settings)) as a:
            await until(lambda: phase(a) is Phase.RUNNING)
            await more_checks(server)
            assert texts(a.agent, "certificate-outdated") == []
            load_certificate(context, tmp_path / "server.pem", 2020)
            await more_checks(server, 4)
            (alarm,) = texts(a.agent, "certificate-outdated")
            assert alarm.endswith(f"https://127.0.0.1:{server.port}/ expired on 2020-01-02 03:04 UTC")
            load_certificate(context, tmp_path / "server.pem", 2999)
            await until(lambda: len(texts(a.agent, "certificate-outdated")) == 2)
            assert a.agent.conditions.active() == []
            assert calls(tmp_path) == ["restore"]


@on_loop
async def test_unreadable_certificate_has_no_expiry() -> None:
    certificate = ServedCertificate()
    certificate.encoded = b"\x30\x03abc"
    assert await certificate.find_expiry() is None
