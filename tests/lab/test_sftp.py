"""Runs the manual's SFTP example on a real mirror, with a client that has pinned the host key."""

from pathlib import Path

import pytest

from tests.apps import sftp_example
from tests.lab.lab import NODES
from tests.lab.page import Step
from tests.lab.postgresql_example import POLL_INTERVAL_S, WAIT_TIMEOUT_S, PostgresqlExample
from tests.lab.test_protect import form_cluster, run, shop  # noqa: F401
from tests.machines.machine import CommandFailedError, wait_until
from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS
from tests.support.capabilities import needs, program

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800), needs(program("sftp"))]

FIRST, SECOND = NODES


class Client:
    """An SFTP client that remembers its acknowledged uploads."""

    def __init__(self, hosts: PostgresqlExample, folder: Path) -> None:
        self._vpc = hosts.lab.vpc
        self._folder = folder
        self._uploads = list[str]()
        self._vpc.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / "alice"))
        self.public_key = (folder / "alice.pub").read_text()

    def pin(self, host_key: str) -> None:
        """Accept only this host key from now on."""
        (self._folder / "known_hosts").write_text(f"[{VIRTUAL_ADDRESS}]:2222 {host_key}")

    def upload_and_verify(self, name: str) -> None:
        """Upload a file as soon as the server answers, and assert that it has all earlier ones."""
        (self._folder / name).write_text(name * 10_000)
        wait_until(lambda: self._succeeds(f"put -f {name}"), WAIT_TIMEOUT_S, "the upload", POLL_INTERVAL_S)
        self._uploads.append(name)
        for upload in self._uploads:
            assert self._succeeds(f"get {upload} {name}-{upload}")
            assert (self._folder / f"{name}-{upload}").read_text() == upload * 10_000

    def _succeeds(self, command: str) -> bool:
        options = {
            "BindAddress": CLIENTS[0],
            "ConnectTimeout": 30,
            "IdentityFile": self._folder / "alice",
            "StrictHostKeyChecking": "yes",
            "UserKnownHostsFile": self._folder / "known_hosts",
        }
        arguments = [f"-o{name}={value}" for name, value in options.items()]
        script = f"lcd {self._folder}\n{command}\n"
        try:
            self._vpc.run("sftp", "-b", "-", "-P2222", *arguments, f"alice@{VIRTUAL_ADDRESS}", stdin=script)
        except CommandFailedError as error:
            print(error, flush=True)
            return False
        return True


def test_uploads_and_host_key_survive_a_switchover_and_a_power_cut(
    shop: PostgresqlExample,  # noqa: F811
    tmp_path: Path,
) -> None:
    guests = shop.lab.guests
    client = Client(shop, tmp_path)
    shop.run_steps(Step(NODES, "systemctl disable --now postgresql; systemctl stop postgresql@15-main"))
    for path, text in sftp_example.FILES.items():
        for node in NODES if path.endswith(".service") else (FIRST,):  # The command copies the settings.
            guests[node].write(path, text + "\n")
    guests[FIRST].write("/root/alice.pub", client.public_key)
    shop.run_steps(
        Step(NODES, sftp_example.ACCOUNTS),
        Step((FIRST,), f"cd /root\n{sftp_example.DIRECTORIES}\n{sftp_example.START}"),
    )
    client.pin(guests[FIRST].read("/srv/sftp/keys/host_ed25519.pub"))
    form_cluster(shop)

    assert f"{SECOND} is ready" in run(shop, Step((FIRST,), sftp_example.PROTECT))
    assert guests[FIRST].run("findmnt", "-no", "SOURCE", "/srv/sftp").startswith("/dev/md")
    client.upload_and_verify("first")

    run(shop, Step((FIRST,), f"kage switchover sftp --node {SECOND}"))
    shop.wait_in_sync(SECOND)
    client.upload_and_verify("second")

    shop.lab.power_cut(SECOND)
    shop.wait_in_service(FIRST)
    client.upload_and_verify("third")
