"""Tests of the first boot on a minimal system with its real package manager: offline, through a proxy, and
repeated.

The repository, the packages and Parameter Store are served locally. Stubs replace `systemctl`, the SSM
agent's package and the agent's package, which tests/packaging covers.
"""

import hashlib
import json
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machines.machine import PROJECT, CommandFailedError, wait_until
from tests.packaging.scratch import ScratchRoot
from tests.support.capabilities import MOUNTS, require
from tests.terraform import fake_proxy
from tests.terraform.bare import AGENT, ARCHIVE, BareSystem, debian, publish_signed_ssm_agent, red_hat, run

pytestmark = pytest.mark.long

FILES = PROJECT / "terraform/modules/node/files"
HOSTS = (ARCHIVE, "packages.example.com", "s3.eu-west-1.amazonaws.com", "ssm.eu-west-1.amazonaws.com")
SYSTEMCTL = """#!/bin/sh
[ "$1" != cat ] || exec cat "/usr/lib/systemd/system/$2"
echo "$@" >>/tmp/systemctl.log
"""
# $1 is the proxy's URL, or empty for no proxy.
BOOT = """
rm -f /tmp/systemctl.log
export SSL_CERT_FILE=/tmp/tls.pem AWS_CA_BUNDLE=/tmp/tls.pem http_proxy=$1 https_proxy=$1
export AWS_ACCESS_KEY_ID=AKIA AWS_SECRET_ACCESS_KEY=secret AWS_EC2_METADATA_DISABLED=true
kagemusha-first-boot
"""


@pytest.fixture(scope="module", params=["bookworm", "trixie", "rhel"])
def bare(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> BareSystem:
    """Build a minimal system image and the remote files that it can download."""
    require(MOUNTS)
    folder = tmp_path_factory.mktemp(request.param)
    made = red_hat(folder) if request.param == "rhel" else debian(folder, request.param)
    names = ",".join(f"DNS:{host}" for host in HOSTS)
    certificate = ("-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=tests")
    files = ("-keyout", made.remote_files / "key.pem", "-out", made.remote_files / "cert.pem")
    run("openssl", "req", *certificate, "-addext", f"subjectAltName={names}", *files)
    (made.remote_files / "tls.pem").write_text("".join(each.read_text() for each in files[1::2]))
    return made


@pytest.fixture(scope="module")
def shells(bare: BareSystem) -> str:
    """Publish the signed SSM agent, and return its download location."""
    return publish_signed_ssm_agent(bare, runpy.run_path(str(FILES / "kagemusha_first_boot.py")))


@pytest.fixture
def root(bare: BareSystem, shells: str, tmp_path: Path) -> Iterator[ScratchRoot]:
    """Yield a freshly booted system that has the files from the user data but no network access."""
    with ScratchRoot(tmp_path, bare.tree) as root:
        digest = hashlib.sha256((bare.remote_files / f"{AGENT}{bare.suffix}").read_bytes()).hexdigest()
        agent = {"source": f"https://{AGENT}{bare.suffix}", "sha256": digest}
        settings = {"region": "eu-west-1", "domain": "amazonaws.com", "package": agent, "ssm_agent": None}
        parameters = {"region": "eu-west-1", "cluster.key": "/the/key", "cluster.toml": "/the/file"}
        written = {
            "/etc/hosts": "".join(f"127.0.0.1 {host}\n" for host in HOSTS),
            "/etc/kagemusha/first-boot.json": json.dumps(settings),
            "/etc/kagemusha/parameters.json": json.dumps(parameters),
            "/usr/local/bin/systemctl": SYSTEMCTL,
            "/usr/local/sbin/kagemusha-first-boot": (FILES / "kagemusha_first_boot.py").read_text(),
            "/usr/local/sbin/kagemusha-configure": (FILES / "kagemusha_configure.py").read_text(),
            "/tmp/tls.pem": (bare.remote_files / "cert.pem").read_text(),
        }
        for path, content in (written | bare.files).items():
            put = 'mkdir -p "$(dirname "$1")"; rm -f "$1"; printf %s "$2" >"$1"; chmod 755 "$1"'
            root.run(put, path, content)
        key = root.copy_in(bare.remote_files / "key.gpg")
        root.run('install -D "$1" /usr/local/share/keyrings/amazon-ssm-agent.gpg', key)
        yield root


def test_first_boot_fails_offline_and_succeeds_through_proxy(
    root: ScratchRoot, bare: BareSystem, shells: str
) -> None:
    with pytest.raises(CommandFailedError) as failed:
        root.run(BOOT, "")
    said = [line for line in failed.value.output.splitlines() if line.startswith("kagemusha-first-boot: ")]
    assert "no shell by Session Manager" in said[1]
    assert bare.network_command in said[-1]

    argv = ("python3", "-I", fake_proxy.__file__, str(bare.remote_files))
    proxy = root.machine.spawn(*argv, log="outside.log")
    wait_until((bare.remote_files / "ready").exists, 20, "the proxy listens")
    root.run(BOOT, f"http://127.0.0.1:{fake_proxy.PORT}")
    asked = (bare.remote_files / "asked").read_text().splitlines()
    mirror = next(at for at, each in enumerate(asked) if "/mdadm" in each)
    assert asked.index(shells) < mirror < asked.index(f"{AGENT}{bare.suffix}")
    assert root.run("cat /etc/kagemusha/cluster.key /etc/kagemusha/cluster.toml") == "/the/key\n/the/file\n"
    assert "enable --now kagemusha.service\n" in root.run("cat /tmp/systemctl.log")

    root.run(BOOT, f"http://127.0.0.1:{fake_proxy.PORT}")
    assert (bare.remote_files / "asked").read_text().splitlines() == asked
    proxy.stop()
