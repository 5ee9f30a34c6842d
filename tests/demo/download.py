"""A demo step in which one download continues through a power cut of the load balancer."""

import hashlib
import sys

from tests.demo import download_endpoints
from tests.demo.helpers import is_eligible, print_line, require, step
from tests.machines.lab import CLIENTS, VIRTUAL_ADDRESS, ClusterLab
from tests.machines.machine import OPERATION_TIMEOUT_S
from tests.machines.reference import RESOURCE
from tests.machines.settings import Settings

PORT = 8000
URL = f"http://{VIRTUAL_ADDRESS}:{PORT}/"
CLIENT, SERVER = CLIENTS  # The server's subnet needs the route to the virtual address too.
SETTINGS: Settings = {
    f"{RESOURCE}.ip-vip.depends_on": ("lb-web", "lb-files"),
    f"{RESOURCE}.lb-files": {"kit": "haproxy", "listen": [f"{VIRTUAL_ADDRESS}:{PORT}"], "pool": "files"},
    "pool.files": {"members": [f"{SERVER}:{PORT}"], "protocol": "tcp", "forward": "nat"},
}
_PROGRAM = (sys.executable, "-I", "-S", download_endpoints.__file__)
_CUT_AT_PERCENT = 30


def start_server(lab: ClusterLab) -> None:
    """Start the file server."""
    lab.vpc.spawn(*_PROGRAM, "serve", SERVER, str(PORT), log="files.log")


def run(lab: ClusterLab) -> None:
    """Cut the power of db-01 during a download, verify the file, and return the service to db-01."""
    step(f'Downloading {URL} through db-01, which forwards this port with forward = "nat"')
    lab.wait_until(lambda: is_eligible(lab, "db-02"), OPERATION_TIMEOUT_S, "db-02 can take over")
    client = lab.vpc.spawn(*_PROGRAM, "fetch", VIRTUAL_ADDRESS, str(PORT), CLIENT, log="download.log")
    shown = list[str]()

    def follow(until: str) -> bool:
        has_exited = not client.running
        for line in client.log.read_text().split("\n")[len(shown) : -1]:
            shown.append(line)
            print_line(line)
        return has_exited or any(until in line for line in shown)

    lab.wait_until(lambda: follow(f"{_CUT_AT_PERCENT} %"), OPERATION_TIMEOUT_S, "the download is under way")
    lab.network.cut("db-01")
    lab.power_off("db-01")
    require(client.running, "the download ended before the power cut")
    print_line("db-01 has lost power.")
    lab.wait_until(lambda: follow("SHA-256"), OPERATION_TIMEOUT_S, "the download has ended")
    digest = hashlib.sha256(b"".join(download_endpoints.generate_blocks())).hexdigest()
    require(digest in shown[-1], "the download did not survive the power cut")
    print_line("The same TCP connection continued through db-02, and the checksum is correct.")

    step("Powering db-01 on, and moving the load balancers back")
    lab.network.heal("db-01")
    lab.start("db-01")
    lab.begin_on("db-01")
