"""Runs examples/mediawiki, the reference system, through a network failure of the owner and back."""

import re
import time
from functools import partial
from ipaddress import IPv4Interface

import pytest

from tests.lab import mediawiki_image, test_protect, test_watchdog
from tests.lab.cluster import GuestClient
from tests.lab.lab import cards
from tests.lab.page import APPLICATION_SERVERS, Step, steps
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.test_protect import PostgresqlInstances, form_cluster, run
from tests.lab.wiki_client import BALANCER_ADDRESS, WikiClient
from tests.machines.machine import PROJECT, wait_until
from tests.machines.network import Device
from tests.machines.reference import CLIENTS, false_on_api_error

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]
shop = test_protect.shop

EXAMPLE = PROJECT / "examples/mediawiki"
PAGE = (EXAMPLE / "README.md").read_text()
SERVER_ADDRESSES = ("10.0.1.11", "10.0.4.11")
# The application servers share the nodes' image, but would not have these packages.
NODE_SERVICES = "haproxy mariadb nfs-server nfsdcld"
UPLOADS = "/var/lib/mediawiki/images"


class WikiInstances(PostgresqlInstances):
    """Two instances for the cluster, and an application server in each application subnet."""

    ROOT = mediawiki_image.ROOT

    def _build(self) -> None:
        super()._build()
        self.cloud.route_local_traffic(self.vpc, BALANCER_ADDRESS)

    def start_application_servers(self) -> None:
        for number, (name, address) in enumerate(zip(APPLICATION_SERVERS, SERVER_ADDRESSES, strict=True), 1):
            self.guests[name] = self._guest(name)
            device = Device("eth0", IPv4Interface(f"{address}/24"), f"02:00:00:00:0a:{number:02x}")
            self.network.add(name, (device,))
            self._cards[name] = cards(self.network, name, self.guests[name].user)
        self.start(*APPLICATION_SERVERS, timeout_s=WAIT_TIMEOUT_S)


def without_installation(step: Step) -> Step:
    """Remove `apt-get install` from a step, after checking that the guests' image has its packages."""
    (command,) = re.findall(r"apt-get install --yes .*\n", step.text)
    assert set(command.split()[3:]) <= set(mediawiki_image.ROOT.packages)
    return Step(step.nodes, step.text.replace(command, ""))


def wait_for_owner(shop: PostgresqlExample, node: str, *, with_standby: bool) -> None:
    """Wait until both hierarchies run on `node`, and optionally until the other node can take them over."""

    def is_reached() -> bool:
        hierarchies = GuestClient(shop.lab.guests[node]).status().hierarchies
        return len(hierarchies) == 2 and all(
            view.owner == node
            and view.nodes[node].phase == "running"
            and (
                not with_standby or all(state.eligible for name, state in view.nodes.items() if name != node)
            )
            for view in hierarchies
        )

    wait_until(false_on_api_error(is_reached), WAIT_TIMEOUT_S, f"everything runs on {node}", POLL_INTERVAL_S)


def use_wiki(shop: PostgresqlExample, client: WikiClient, owner: str) -> None:
    """Read every earlier upload, add one, and wait until the owner's job runner has processed its jobs."""
    assert client.download_all() == client.uploads
    client.upload()
    assert client.download_all() == client.uploads
    count_jobs = partial(shop.lab.guests[owner].run, "mariadb", "wiki", "-Ne", "SELECT count(*) FROM job")
    wait_until(lambda: count_jobs().strip() == "0", WAIT_TIMEOUT_S, "no job is left", POLL_INTERVAL_S)


@pytest.mark.parametrize("shop", [pytest.param(WikiInstances, id="mediawiki")], indirect=True)
def test_uploads_survive_network_failure_of_owner_and_failback(shop: PostgresqlExample) -> None:
    lab = shop.lab
    on_nodes, on_servers, create, protect, connect, balance, fail_back = steps(PAGE)
    form_cluster(shop)
    lab.start_application_servers()
    shop.run_steps(
        Step(APPLICATION_SERVERS, f"systemctl disable --now {NODE_SERVICES}"),
        without_installation(on_nodes),
        without_installation(on_servers),
        create,
    )
    assert "wiki is healthy on db-01 at 10.1.0.10; db-02 is ready" in run(shop, protect)
    lab.guests["db-01"].write("/root/balancer.toml", (EXAMPLE / "balancer.toml").read_text())
    print(*shop.run_steps(connect, Step(balance.nodes, f"cd /root\n{balance.text}")), flush=True)
    wait_for_owner(shop, "db-01", with_standby=True)

    curl = partial(lab.vpc.run, timeout_s=WAIT_TIMEOUT_S)
    client = WikiClient(lambda *argv: curl(*argv, "--interface", CLIENTS[0]), lab.directory / "cookies")
    client.sign_in("Admin", re.search(r"--pass '(.*?)'", create.text)[1])
    use_wiki(shop, client, "db-01")

    cut_s = time.monotonic()
    lab.cut("db-01")
    wait_for_owner(shop, "db-02", with_standby=False)
    assert client.download_all() == client.uploads
    print(f"The upload was read back {time.monotonic() - cut_s:.0f} s after the cut.", flush=True)
    use_wiki(shop, client, "db-02")

    # A node that cannot stop its resources in time resets itself. A guest then hangs or stays off.
    former_owner = lab.guests["db-01"]
    has_reset = not former_owner.on or test_watchdog.FIRED in former_owner.console.read_text()
    if has_reset:
        lab.power_cut("db-01")
    lab.heal()
    if has_reset:
        lab.start("db-01", timeout_s=WAIT_TIMEOUT_S)
    wait_for_owner(shop, "db-02", with_standby=True)
    print(*shop.run_steps(fail_back), flush=True)
    wait_for_owner(shop, "db-01", with_standby=True)
    use_wiki(shop, client, "db-01")

    assert len(client.uploads) == 3
    for server in APPLICATION_SERVERS:
        guest = lab.guests[server]
        assert "/mediawiki/api.php" in guest.read("/var/log/apache2/access.log")
        listing = f"runuser -u www-data -- find {UPLOADS} -name 'Attachment*' -printf '%f\\n'"
        assert sorted(guest.shell(f"cd /; {listing}", WAIT_TIMEOUT_S).split()) == sorted(client.uploads)
