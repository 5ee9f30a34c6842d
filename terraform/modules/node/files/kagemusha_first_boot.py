#!/usr/bin/python3
"""The first boot of a node: a way in, what the node needs, the agent. What is installed already stays.

    kagemusha-first-boot                  as /etc/kagemusha/first-boot.json says
    kagemusha-first-boot SOURCE SHA256    install that package of the agent, and nothing else: an upgrade
    kagemusha-first-boot shells           the way in, and nothing else: a machine beside the cluster

kagemusha-first-boot.service runs it, and again half a minute after a failure. So nothing is waited for here
but dpkg's lock: it says what is missing, and ends. It needs Python 3.9 alone, for an image may lack the rest.
"""

from __future__ import annotations

import errno
import hashlib
import hmac
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
import zlib
from pathlib import Path
from typing import Any

FOLDER = Path("/etc/kagemusha")
SETTINGS = FOLDER / "first-boot.json"
ACCEPTED = Path("/var/lib/kagemusha/accepted.json")  # the agent's copy of the configuration in force
SUPPORTED = {  # ID of /etc/os-release -> VERSION_ID, or what it begins with
    "debian": ("12", "13"),
    "ubuntu": ("24.04",),
    "amzn": ("2023",),
    "rhel": ("9", "10"),
}
NOT_HERE = 78  # the unit doesn't try again
MIRROR = ("mdadm", "xfsprogs")
MIB, SECTOR = 1 << 20, 512
CHECKS = Path("/etc/default/mdadm")  # Debian's
SECOND = "kagemusha-second"  # what NetworkManager calls the second interface's settings
SSM_VERSION = "3.3.5390.0"  # what AWS signed with this key; it takes another one every year or two
SSM_KEY = "/usr/local/share/keyrings/amazon-ssm-agent.gpg"
SSM_UNITS = ("amazon-ssm-agent.service", "snap.amazon-ssm-agent.amazon-ssm-agent.service")
LIMIT_S, ANSWER_S = 1_500, 30
METADATA = os.environ.get("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://169.254.169.254").rstrip("/")


class Missing(Exception):
    """What this boot lacks, in words."""


def main(arguments: list[str]) -> None:
    """Do it all; ends the process with what is missing."""
    try:
        packages = packages_of(Path("/etc/os-release").read_text())
    except Missing as error:
        say(str(error))
        sys.exit(NOT_HERE)
    wanted = json.loads(SETTINGS.read_text())
    try:
        if arguments == ["shells"]:
            offer_shells(packages, wanted)
        elif arguments:
            install(packages, arguments[0], arguments[1], wanted)
            install_nbdkit_if_needed(packages)
        else:
            first_boot(packages, wanted)
    except Missing as error:
        sys.exit(f"kagemusha-first-boot: {error}")


def first_boot(packages: Apt | Dnf, wanted: dict[str, Any]) -> None:
    """Run all steps. The agent is started even if the network, the shell or the data volume fails."""
    lacking = []
    for what, step in (
        ("second comm path", set_up_network),
        ("shell by Session Manager", lambda: offer_shells(packages, wanted)),
        ("initialised data volume", lambda: initialise(wanted.get("new_disk"))),
    ):
        try:
            step()
        except Missing as error:
            lacking.append(f"no {what}: {error}")
            say(lacking[-1])
    for folder in wanted.get("folders", ()):
        Path(folder).mkdir(parents=True, exist_ok=True)
    bring_agent(packages, wanted)
    if lacking:
        raise Missing(f"the agent runs, but there is {'; '.join(lacking)}")
    run("systemctl", "disable", "kagemusha-first-boot.service")
    say("the agent runs")


def bring_agent(packages: Apt | Dnf, wanted: dict[str, Any]) -> None:
    """With what a mirror needs, its configuration and its key; then start it."""
    install_for_mirrors(packages, *MIRROR)
    prepare_mirrors(packages.mdadm)
    if not packages.has("kagemusha"):
        if not wanted["package"]:
            raise Missing("the image has no package kagemusha, and `package` names none")
        install(packages, wanted["package"]["source"], wanted["package"]["sha256"], wanted)
    install_nbdkit_if_needed(packages)
    if not has_configuration():
        say("fetches cluster.toml and the cluster key")
        run("kagemusha-configure")
    # A node where this fails serves all the same, and `kage doctor` says what is missing.
    succeeds("systemctl", "enable", "--now", "kagemusha-softdog.service", "kagemusha-metadata.service")
    run("systemctl", "enable", "--now", "kagemusha.service")


def install_for_mirrors(packages: Apt | Dnf, *names: str) -> None:
    """Install those of the distribution's packages that are missing."""
    if lacking := [name for name in names if not packages.has(name)]:
        say(f"installs {', '.join(lacking)}")
        packages.install(*lacking)
        if lacking := [name for name in lacking if not packages.has(name)]:
            say(f"the distribution has no {', '.join(lacking)}: a mirror needs it")


def install_nbdkit_if_needed(packages: Apt | Dnf) -> None:
    """Install nbdkit for an earlier release of the agent, whose package suggests it."""
    if "nbdkit" in told(*packages.suggestions, "kagemusha"):
        install_for_mirrors(packages, "nbdkit")


def initialise(disk: str | None) -> None:
    """Zero the first MiB of a new encrypted volume, which may read as random bytes. Decide only once.

    Terraform names the disk only if it created the volume, empty, together with this instance.
    """
    done = FOLDER / "data-volume-checked"
    if not disk or (done.exists() and done.read_text() == disk):
        return
    try:
        say(f"{disk}: {zero_head_if_random(disk)}")
        done.write_text(disk)
    except (OSError, subprocess.SubprocessError) as error:  # the volume may not be attached yet
        raise Missing(f"{disk}: {error}") from error


def zero_head_if_random(disk: str) -> str:
    """Zero the first MiB of an unused disk that holds only noise there. Return the outcome for the log."""
    try:
        descriptor = os.open(disk, os.O_RDWR | os.O_EXCL)
    except OSError as error:
        if error.errno == errno.EBUSY:  # it is mounted, belongs to an array, or the agent serves it
            return "left unchanged, because it is in use"
        raise
    with os.fdopen(descriptor, "r+b") as device:
        wipefs = ("wipefs", "--no-act", "--", disk)
        if subprocess.run(wipefs, stdout=subprocess.PIPE, timeout=ANSWER_S, check=True).stdout:
            return "left unchanged, because wipefs finds a signature"
        head = device.read(MIB)
        if not looks_random(head):
            return "left unchanged, because it may hold data" if any(head) else "blank"
        device.seek(0)
        device.write(bytes(MIB))
        device.flush()
        os.fsync(descriptor)
    return "initialised as a new volume"


def looks_random(head: bytes) -> bool:
    """Return whether this is one MiB of noise, without a single sector of structured data.

    A random sector has 221 distinct byte values, with a standard deviation of 4.5.
    """
    varied = all(len(set(head[at : at + SECTOR])) >= 180 for at in range(0, MIB, SECTOR))
    return varied and len(zlib.compress(head)) >= MIB


def has_configuration() -> bool:
    """Has an agent accepted one here? `kage config apply` may have changed it. An image's is older."""
    known, source = ACCEPTED, FOLDER / "parameters.json"
    return known.exists() and known.stat().st_mtime >= source.stat().st_mtime


def set_up_network() -> None:
    """Have systemd-networkd or NetworkManager read what user data says of the second interface."""
    keep_addresses(Path("/run/systemd/netif/links"), Path("/etc/systemd/network"))
    if shutil.which("nmcli") and told("nmcli", "--get-values", "RUNNING", "general") == "running\n":
        state = ("nmcli", "--get-values", "GENERAL.STATE", "connection", "show", SECOND)
        if told(*state) != "activated\n":  # to activate it again would interrupt the comm path
            run("nmcli", "connection", "reload")
            run("nmcli", "connection", "up", SECOND)


def keep_addresses(links: Path, network: Path) -> None:
    """systemd-networkd takes addresses away that it didn't make, the virtual one too, unless told not to."""
    found = "".join(link.read_text() for link in links.glob("*"))
    files = re.findall("^NETWORK_FILE=(.+)", found, re.MULTILINE)
    for drop_in in {network / f"{Path(file).name}.d/kagemusha.conf" for file in files}:
        if not drop_in.exists():
            drop_in.parent.mkdir(parents=True, exist_ok=True)
            drop_in.write_text("[Network]\nKeepConfiguration=static\n")
    if files:
        run("networkctl", "reload")  # a link whose files are as they were isn't touched


def offer_shells(packages: Apt | Dnf, wanted: dict[str, Any]) -> None:
    """Shells on the node go by Session Manager: no SSH, no bastion."""
    if any(told("systemctl", "cat", unit) for unit in SSM_UNITS):
        return
    region, machine = wanted["region"], {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    place = f"https://s3.{region}.{wanted['domain']}/amazon-ssm-{region}/{SSM_VERSION}"
    pinned = wanted["ssm_agent"] or {"source": f"{place}/{packages.ssm.format(machine)}", "sha256": None}
    install(packages, pinned["source"], pinned["sha256"], wanted)
    run("systemctl", "enable", "--now", SSM_UNITS[0])


def prepare_mirrors(mdadm: Path) -> None:
    """Nothing but the agent assembles a mirror's array, or reads all of it: its other half is far away."""
    if "AUTO -all" not in (mdadm.read_text() if mdadm.exists() else "").splitlines():
        with mdadm.open("a") as file:
            file.write("AUTO -all\n")
        if shutil.which("update-initramfs"):
            run("update-initramfs", "-u")
    if CHECKS.exists():
        CHECKS.write_text(re.sub("(?m)^AUTOCHECK=.*", "AUTOCHECK=false", CHECKS.read_text()))
    succeeds(
        "systemctl", "mask", "--now", "mdcheck_start.timer", "mdcheck_continue.timer", "raid-check.timer"
    )
    # A kernel may lack one: `kage check` says so where something needs it.
    succeeds("systemctl", "restart", "systemd-modules-load.service")


class Apt:
    """Debian's packages."""

    suffix, ssm, gpgv = ".deb", "debian_{}/amazon-ssm-agent.deb", "gpgv"
    mdadm = Path("/etc/mdadm/mdadm.conf")
    suggestions = ("dpkg-query", "--show", "--showformat=${Suggests}")
    _install = (
        "apt-get",
        "install",
        "--yes",
        "--quiet",
        "--no-install-recommends",
        "-oDPkg::Lock::Timeout=600",
    )

    def has(self, package: str) -> bool:
        """Whether it is installed."""
        return told("dpkg-query", "--show", "--showformat=${db:Status-Status}", package) == "installed"

    def install(self, *packages: str) -> None:
        """From the distribution."""
        run("apt-get", "update", "--quiet", "--error-on=any")
        run(*self._install, *packages)

    def install_file(self, file: str) -> None:
        """The distribution is asked only if something is missing that the file depends on."""
        if not succeeds(*self._install, file):
            self.install(file)


class Dnf:
    """Red Hat's and Amazon's packages."""

    suffix, ssm, gpgv = ".rpm", "linux_{}/amazon-ssm-agent.rpm", "gnupg2"
    mdadm = Path("/etc/mdadm.conf")
    suggestions = ("rpm", "--query", "--suggests")
    _install = ("dnf", "install", "--assumeyes", "--setopt=install_weak_deps=0")

    def has(self, package: str) -> bool:
        """Whether it is installed."""
        return told("rpm", "--query", package) != ""

    def install(self, *packages: str) -> None:
        """From the distribution; what it lacks is left out, and `kage check` says so where it is needed."""
        run(*self._install, "--setopt=strict=0", *packages)

    def install_file(self, file: str) -> None:
        """The distribution is asked only if something is missing that the file depends on."""
        command = (*self._install, "--setopt=localpkg_gpgcheck=0", file)  # it was checked already
        if not succeeds(*command, "--disablerepo=*"):
            run(*command)


def packages_of(os_release: str) -> Apt | Dnf:
    """How the system installs; Missing if it isn't a supported one."""
    facts = dict(re.findall(r"""^(\w+)=["']?(.*?)["']?$""", os_release, re.MULTILINE))
    rebuilt = {"rhel"}.intersection(facts.get("ID_LIKE", "").split())
    for system in (facts.get("ID", ""), *rebuilt):
        for version in SUPPORTED.get(system, ()):
            if f"{facts.get('VERSION_ID')}.".startswith(f"{version}."):
                return Apt() if system in {"debian", "ubuntu"} else Dnf()
    known = ", ".join(f"{system} {version}" for system, versions in SUPPORTED.items() for version in versions)
    raise Missing(
        f"{facts.get('PRETTY_NAME', 'this system')} isn't supported. Take an image of one of: {known}"
    )


def install(packages: Apt | Dnf, source: str, sha256: str | None, wanted: dict[str, Any]) -> None:
    """Fetch a package, check it (without a digest: that AWS signed it), and install it with what it needs."""
    if not source.endswith(packages.suffix):
        raise Missing(f"{source}: this system installs {packages.suffix} files")
    if sha256 is None and shutil.which("gpgv") is None:
        say("installs gpgv, which checks AWS's signature")
        try:
            packages.install(packages.gpgv)
        except Missing as error:
            remedy = "take an image that has it, or name `ssm_agent` with its SHA-256"
            raise Missing(f"gpgv is missing, which checks AWS's signature, and {error}: {remedy}") from error
    say(f"installs {source}")
    with tempfile.TemporaryDirectory() as made:
        Path(made).chmod(0o755)  # apt reads it as another user
        file, signature = Path(made, f"package{packages.suffix}"), Path(made, "signature")
        try:
            file.write_bytes(fetch(source, wanted["region"], wanted["domain"]))
            if sha256 is None:
                signature.write_bytes(fetch(f"{source}.sig", wanted["region"], wanted["domain"]))
        except (OSError, ValueError) as error:
            raise Missing(f"{source}: {error}") from error
        if sha256 is None:
            run("gpgv", "--keyring", SSM_KEY, str(signature), str(file))
        elif hashlib.sha256(file.read_bytes()).hexdigest() != sha256:
            raise Missing(f"{source} isn't the file whose SHA-256 is {sha256}")
        packages.install_file(str(file))


def fetch(source: str, region: str, domain: str) -> bytes:
    """What is at https://… or, by the node's role, at s3://BUCKET/KEY."""
    if not source.startswith("s3://"):
        return read(urllib.request.Request(source))
    path = "/" + urllib.parse.quote(source[len("s3://") :])
    try:
        return read(signed(f"s3.{region}.{domain}", path, region, role()))
    except urllib.error.HTTPError as error:
        elsewhere = error.headers.get("x-amz-bucket-region", region)
        if elsewhere == region:
            raise
        return read(signed(f"s3.{elsewhere}.{domain}", path, elsewhere, role()))


def read(request: urllib.request.Request) -> bytes:
    """By TLS alone, wherever it is redirected to, and by the proxy that the environment names."""
    opener = urllib.request.OpenerDirector()
    for each in (
        "ProxyHandler",
        "HTTPSHandler",
        "HTTPRedirectHandler",
        "HTTPErrorProcessor",
        "HTTPDefaultErrorHandler",
    ):
        opener.add_handler(getattr(urllib.request, each)())
    opener.add_handler(urllib.request.UnknownHandler())
    with opener.open(request, timeout=ANSWER_S) as answer:
        return answer.read()


def role() -> dict[str, str]:
    """The keys of the node's role."""
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(path: str, headers: dict[str, str], method: str = "GET") -> str:
        request = urllib.request.Request(f"{METADATA}/latest/{path}", method=method, headers=headers)
        with direct.open(request, timeout=ANSWER_S) as answer:
            return answer.read().decode()

    token = {
        "X-aws-ec2-metadata-token": ask("api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
    }
    place = "meta-data/iam/security-credentials/"
    return json.loads(ask(place + ask(place, token).strip(), token))


def signed(host: str, path: str, region: str, keys: dict[str, str]) -> urllib.request.Request:
    """A GET from S3 with Signature Version 4."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {
        "host": host,
        "x-amz-content-sha256": "UNSIGNED-PAYLOAD",
        "x-amz-date": now,
        "x-amz-security-token": keys["Token"],
    }
    names, scope = ";".join(headers), f"{now[:8]}/{region}/s3/aws4_request"
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    asked = hashlib.sha256(f"GET\n{path}\n\n{lines}\n{names}\nUNSIGNED-PAYLOAD".encode()).hexdigest()
    key = f"AWS4{keys['SecretAccessKey']}".encode()
    for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{asked}"):
        key = hmac.new(key, part.encode(), "sha256").digest()
    who = f"{keys['AccessKeyId']}/{scope}"
    headers["Authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={who}, SignedHeaders={names}, Signature={key.hex()}"
    )
    return urllib.request.Request(f"https://{host}{path}", headers=headers)


def run(*command: str) -> None:
    """Its output is this program's; Missing if it fails."""
    env, words = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}, " ".join(command)
    try:
        done = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, timeout=LIMIT_S, check=False)
    except subprocess.TimeoutExpired as error:
        raise Missing(f"`{words}` didn't end within {LIMIT_S} s") from error
    except FileNotFoundError as error:
        raise Missing(f"there is no {command[0]}") from error
    if done.returncode:
        raise Missing(f"`{words}` failed")


def succeeds(*command: str) -> bool:
    """The same, where it may fail."""
    try:
        run(*command)
    except Missing as error:
        say(str(error))
        return False
    return True


def told(*command: str) -> str:
    """What a question prints; "" if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    return "" if done.returncode else done.stdout


def say(text: str) -> None:
    """To the journal and the machine's console."""
    print(f"kagemusha-first-boot: {text}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
