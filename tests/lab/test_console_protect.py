"""Protects and unprotects an application in a browser, on Debian instances with a real mirror."""

from functools import partial

import pytest

from tests.console.browser_pages import launch_browser
from tests.console.guided_session import PROXY, GuidedSession, open_tunnel
from tests.lab.instances import DISK
from tests.lab.page import Step
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S
from tests.lab.test_protect import (
    AGENT_DROP_IN,
    AGENT_FOR_GUESTS,
    CONFIGURE,
    INSTALL,
    KAGE_FOR_GUESTS,
    request,
    shop,  # noqa: F401 (a fixture)
)
from tests.machines.machine import wait_until
from tests.machines.reference import VIRTUAL_ADDRESS

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

ADDRESS = "10.0.3.4:7500"
FILES = {
    # The agent runs the commands with its own program if that is named kage.
    "/root/kage": AGENT_FOR_GUESTS.removesuffix("raise SystemExit(main())\n") + KAGE_FOR_GUESTS,
    "/usr/lib/systemd/system/kagemusha.service.d/lab.conf": AGENT_DROP_IN.replace("agent ", "kage "),
    "/etc/systemd/system/site.service": (
        "[Service]\nStateDirectory=site\nExecStart=/usr/bin/python3 -m http.server -d /var/lib/site 8000\n"
        "[Install]\nWantedBy=multi-user.target\n"
    ),
}
START_CONSOLE = f"""
echo first >/var/lib/site/file
systemd-run kage console serve
systemd-run --socket-property=ListenStream={ADDRESS} {PROXY} 127.0.0.1:7441
"""


def test_browser_protects_an_application_on_a_real_disk_and_unprotects_it(shop):  # noqa: F811
    both = tuple(shop.lab.guests)
    active, standby = shop.lab.guests.values()
    for guest in (active, standby):
        for path, text in FILES.items():
            guest.write(path, text, 0o755 if path == "/root/kage" else 0o644)
    shop.run_steps(
        Step(both, INSTALL),
        Step(("db-01",), CONFIGURE),
        Step(both, "systemctl enable --now kagemusha site"),
        Step(("db-01",), START_CONSOLE),
    )
    listens = partial(active.run, "ss", "-Hlt", "src 127.0.0.1:7441")
    wait_until(listens, WAIT_TIMEOUT_S, "the console listens", POLL_INTERVAL_S)
    print_link = partial(active.shell, "kage console --administrator --user m.sato", WAIT_TIMEOUT_S)
    with launch_browser() as browser:
        open_session = partial(GuidedSession, browser, open_tunnel(shop.lab.vpc, ADDRESS), print_link)
        user = open_session("ja")
        user.open("protect")
        entries = {"units": ["site"], "data": ["/var/lib/site"], "check": "tcp://:8000", "follow": True}
        assert list(user.submit(entries | {"disk-db-01": DISK, "disk-db-02": "/dev/absent"})) == [
            "disk-db-02"
        ]
        user.inspect("guests-mistake")
        assert user.submit({"disk-db-02": DISK}) == {}
        assert user.phrase("step-disk", disk=DISK, node="db-02") in user.page.inner_text(".run dl")
        user.inspect("guests-plan")
        user.open("apply-plan")
        assert user.submit({"disk-db-01": DISK, "disk-db-02": DISK}) == {}
        result = user.await_end()
        if user.text("run-needs-attention") in result:  # The check of a busy standby can be inconclusive.
            user.open("repeat-run")
            assert user.submit({}) == {}
            user.open("apply-plan")
            assert user.submit({}) == {}
            result = user.await_end()
        user.inspect("guests-result")
        assert user.text("run-done") in result, user.page.text_content(".run")
        assert request(shop, f"curl http://{VIRTUAL_ADDRESS}:8000/file") == ["first"]
        assert active.run("findmnt", "-no", "SOURCE", "/var/lib/site").startswith("/dev/md")
        assert "follow = true" in standby.read("/etc/kagemusha/cluster.toml")
        active.shell("echo second >/var/lib/site/file")
        user.page.close()

        user = open_session("en")
        assert (
            f"site is healthy on db-01 at {VIRTUAL_ADDRESS}; db-02 is ready, but untested."
            in user.await_end()
        )
        user.open("unprotect", "site")
        assert user.submit({}) == {}
        user.inspect("guests-unprotect-plan")
        user.open("apply-plan")
        assert user.submit({}) == {}
        assert user.text("run-done") in user.await_end(), user.page.text_content(".run")
        user.inspect("guests-unprotect-result")
    assert request(shop, "curl http://10.0.3.4:8000/file") == ["second"]
    active.shell("! mountpoint -q /var/lib/site")
