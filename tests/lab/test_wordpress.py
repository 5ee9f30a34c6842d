"""Protects and unprotects Debian's WordPress on a real mirror, with a power cut during each command."""

import json
import secrets

import pytest

from tests.apps.catalogue import WORDPRESS
from tests.lab import debian, test_protect
from tests.lab.instances import Instances
from tests.lab.lab import ADDRESSES
from tests.lab.page import Step
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.test_protect import CANCEL_REPETITION, KILLING_SYNC, PostgresqlInstances, form_cluster, run
from tests.machines.machine import wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS, false_on_api_error

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]
shop = test_protect.shop

# The catalogue's HTTP check would run PHP every two seconds, which saturates a guest.
PROTECT = Step(
    ("db-01",),
    "kage protect apache2 mariadb --name blog --data /var/lib/wordpress "
    "--mirror /dev/nvme1n1 --check tcp://:80",
)
# Naming the node skips the readiness check, which `kage protect` has just made.
SWITCH_OVER = Step(("db-01",), "kage switchover blog --node db-02")
UNPROTECT = Step(("db-02",), "kage unprotect blog --yes")
DATABASE_FILE = "/var/lib/mysql/ibdata1"
# These options override those of the catalogue, whose timeout is too short for a guest.
CURL_FUNCTION = f"""curl() {{
    command curl "$@" --silent --show-error --fail --noproxy '*' --resolve blog.test:80:$HOST \
        --interface {CLIENTS[0]} --connect-timeout 10 --max-time {WAIT_TIMEOUT_S / 2}
}}"""
MEDIA_URL = "http://blog.test/?rest_route=/wp/v2/media"
# This continues the session of `WORDPRESS.write`.
UPLOAD = f'curl {MEDIA_URL} --cookie /tmp/cookies -F _wpnonce=$nonce -F "file=$CONTENT;filename=$VALUE.txt"'


class WordpressInstances(PostgresqlInstances):
    """Instances that have Debian's WordPress, Apache and MariaDB, with an installed blog."""

    ROOT = debian.WORDPRESS


class Author:
    """A client on the VPC machine, which remembers every post and upload that WordPress has acknowledged."""

    def __init__(self, lab: Instances) -> None:
        self._lab = lab
        self._posts = list[str]()
        self._uploads = dict[str, str]()  # The contents by URL.

    def publish(self, host: str) -> None:
        """Publish two posts, and upload a file with each."""
        self._wait_for_site(host)
        for _ in range(2):
            title, content = f"value{len(self._posts)}x", secrets.token_hex(5_000)
            response = self._run(host, f"VALUE={title} CONTENT={content}\n{WORDPRESS.write}\n{UPLOAD}")
            self._posts.append(title)
            self._uploads[json.loads(response)["source_url"]] = content

    def verify(self, host: str) -> None:
        """Require the site to list exactly the acknowledged posts and uploads, and to serve each upload."""
        self._wait_for_site(host)
        assert sorted(self._run(host, WORDPRESS.read).split()) == sorted(self._posts)
        urls = [
            item["source_url"] for item in json.loads(self._run(host, f"curl '{MEDIA_URL}&per_page=100'"))
        ]
        assert {url: self._run(host, f"curl {url}") for url in urls} == self._uploads

    def _wait_for_site(self, host: str) -> None:
        script = "curl http://blog.test/wp-login.php || true"
        wait_until(lambda: self._run(host, script), WAIT_TIMEOUT_S, f"{host} answers", POLL_INTERVAL_S)

    def _run(self, host: str, script: str) -> str:
        script = script.replace("/tmp/cookies", str(self._lab.directory / "cookies"))
        return self._lab.vpc.run(
            "sh", "-ec", f"HOST={host}\n{CURL_FUNCTION}\n{script}", timeout_s=WAIT_TIMEOUT_S
        )


def run_and_cut_power(shop: PostgresqlExample, step: Step, condition: str) -> None:
    """Run a step, cut its node's power at the first stage at which a shell condition holds, and boot again.

    Unlike `run_and_kill`, this flushes nothing after the command, so the cut loses its unflushed writes.
    """
    (node,) = step.nodes
    guest = shop.lab.guests[node]
    # The cut may also undo the wrapper's deletion of itself, so a file in /run limits it to this boot.
    wrapper = KILLING_SYNC.replace("CONDITION", f"[ -e /run/armed ] && {condition}")
    guest.write("/usr/local/bin/sync", wrapper.replace("ALSO", CANCEL_REPETITION), 0o755)
    guest.shell("/bin/sync --file-system /; touch /run/armed", WAIT_TIMEOUT_S)
    assert "The downtime begins" in run(shop, step, 128 + 9)
    shop.lab.power_cut(node)
    shop.lab.start(node, timeout_s=WAIT_TIMEOUT_S)


def active_units(shop: PostgresqlExample, node: str) -> list[str]:
    """Wait for the end of a node's boot, and return the application's units that run there."""
    guest = shop.lab.guests[node]
    guest.run("systemctl", "is-system-running", "--wait", timeout_s=WAIT_TIMEOUT_S, check=False)
    states = guest.run("systemctl", "is-active", *WORDPRESS.units, timeout_s=WAIT_TIMEOUT_S, check=False)
    return [unit for unit, state in zip(WORDPRESS.units, states.split(), strict=True) if state == "active"]


def reboot(shop: PostgresqlExample) -> None:
    """Shut down both nodes cleanly, and boot them again."""
    guests = shop.lab.guests.values()
    for guest in guests:
        guest.spawn("systemctl", "reboot", log=f"{guest.name}.reboot.log")
    wait_until(lambda: not any(guest.on for guest in guests), WAIT_TIMEOUT_S, "both are off", POLL_INTERVAL_S)
    shop.lab.start(timeout_s=WAIT_TIMEOUT_S)


@pytest.mark.parametrize("shop", [pytest.param(WordpressInstances, id="wordpress")], indirect=True)
def test_power_cuts_during_protect_and_unprotect_lose_no_post_or_upload(shop: PostgresqlExample) -> None:
    author, first, second = Author(shop.lab), ADDRESSES["db-01"][0], ADDRESSES["db-02"][0]
    author.publish(first)
    form_cluster(shop)

    # The database's directory has left its path, but its copy is not authoritative yet.
    run_and_cut_power(shop, PROTECT, f"[ ! -e {DATABASE_FILE} ]")
    assert active_units(shop, "db-01") == []
    owner = false_on_api_error(lambda: shop.hierarchy("db-01").owner)
    wait_until(owner, WAIT_TIMEOUT_S, "the mirror has an owner", POLL_INTERVAL_S)
    shop.wait_in_sync("db-02")
    output = run(shop, PROTECT)
    assert "An earlier run did not finish the copy" in output
    assert "/etc/wordpress/**" in output
    assert f"blog is healthy on db-01 at {VIRTUAL_ADDRESS}; db-02 is ready" in output
    author.verify(VIRTUAL_ADDRESS)
    author.publish(VIRTUAL_ADDRESS)

    run(shop, SWITCH_OVER)
    shop.wait_in_service("db-02")
    author.verify(VIRTUAL_ADDRESS)
    author.publish(VIRTUAL_ADDRESS)

    # The hierarchy is deleted, so the local copies are authoritative. The database's has just got its name.
    run_and_cut_power(shop, UNPROTECT, f"[ -e {DATABASE_FILE} ] && ! mountpoint -q /mnt/blog")
    assert active_units(shop, "db-02") == []
    run(shop, UNPROTECT)
    author.verify(second)
    author.publish(second)

    reboot(shop)
    author.verify(second)
    assert active_units(shop, "db-01") == []
