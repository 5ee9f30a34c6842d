"""Tests that an expired certificate pages, although its check is only inconclusive and moves nothing."""

import asyncio
import ssl

import pytest

from agent.executor.checks.probe import Probe
from agent.i18n import texts
from recovery_kits.contract import Check
from tests.health.diagnosis.test_diagnosis_cluster import WEB, application  # noqa: F401 (a fixture)
from tests.health.incidents.test_incidents import PAGER, kage, run
from tests.support.virtual_cluster import cluster_toml, simulate

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("application")]

CONFIG = cluster_toml("abc") + WEB + 'health-check = { port = 80, path = "/" }\n'
# OpenSSL's verification results.
EXPIRED = 10
SELF_SIGNED = 18
CAUSE = "the certificate of http://127.0.0.1:80/ has expired on a"


@pytest.fixture
def results(monkeypatch):
    """Return a list whose first item, if there is one, is the verification result of every check."""
    codes = list[int]()

    async def connect(_probe):
        if not codes:
            return Check.ok()
        error = ssl.SSLCertVerificationError()
        error.verify_code = codes[0]
        error.verify_message = "it is invalid"
        raise error

    monkeypatch.setattr(Probe, "_connect", connect)
    return codes


def test_expired_certificate_pages_once_until_it_is_renewed_and_moves_nothing(pager, results):
    async def scenario(cluster):
        results.append(EXPIRED)
        await asyncio.sleep(200)
        assert pager.lines == [f"outage/1 open: app may be down ({CAUSE})"]
        for node in "ab":
            first, second, *_ = (await cluster[node].kage("status")).stdout.splitlines()
            assert first == f"Degraded: clients may be unable to use app, because {CAUSE}."
            assert second.strip() == pager.messages[0].left
        assert cluster.hosts_running("web") == ["a"]
        assert not cluster["a"].notices("resource-failed")
        results.clear()

    run(scenario, CONFIG)
    assert pager.messages[0].left.startswith("Renew the certificate on a")
    assert pager.states == ["outage/1 open", "outage/1 resolved"]
    assert f"at the time, {CAUSE}" in pager.lines[1]


def test_page_about_expired_certificate_is_translated(pager, results):
    async def scenario(cluster):
        await cluster.start(CONFIG + PAGER + 'language = "ja"\n')
        results.append(EXPIRED)
        await cluster.until(lambda: pager.messages, 120)

    simulate(scenario)
    assert texts("ja").cause["certificate-expired"].format(target="") in pager.messages[0].text


@pytest.mark.parametrize(("code", "length_s"), [(SELF_SIGNED, 200), (EXPIRED, 15)])
def test_untrusted_or_briefly_expired_certificate_pages_nobody(pager, results, code, length_s):
    async def scenario(cluster):
        results.append(code)
        await asyncio.sleep(length_s)
        first = (await cluster["a"].kage("status")).stdout.splitlines()[0]
        assert first.startswith("Degraded")
        assert first.count("inconclusive") <= 1
        results.clear()

    run(scenario, CONFIG)
    assert pager.lines == []


def test_expired_certificate_pages_nobody_during_maintenance(pager, results):
    async def scenario(cluster):
        await kage(cluster, "maintenance on app")
        results.append(EXPIRED)

    run(scenario, CONFIG)
    assert pager.lines == []


@pytest.mark.parametrize("is_node_lost", [False, True])
def test_incident_about_certificate_hides_no_outage(pager, results, is_node_lost):
    async def scenario(cluster):
        results.append(EXPIRED)
        await asyncio.sleep(200)
        if is_node_lost:
            cluster["a"].power_off()
        else:
            cluster["a"].stop_resource("web")
        await asyncio.sleep(100)
        results.clear()

    run(scenario, CONFIG)
    outages = [line for line in pager.lines if line.startswith("outage")]
    assert outages[1].startswith("outage/2 open: app is down"), pager.lines
    assert sorted(line.partition(":")[0] for line in outages[2:]) == [
        "outage/1 resolved",
        "outage/2 resolved",
    ]
