"""Tests which changes of a file each comparison sees, and which files count as a server's certificate."""

import asyncio
import os
import random
import subprocess
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest
from cryptography import x509

from agent.readiness.comparison import differences, file_facts, file_rules
from agent.readiness.comparison.file_facts import Detail, FileFacts, FileKind, read_facts
from agent.readiness.comparison.file_rules import ABSENT
from agent.readiness.comparison.fingerprint import HostFacts
from agent.readiness.comparison.history import read_files
from agent.readiness.comparison.needs import Fingerprint
from agent.readiness.comparison.scope import TREE, Scope
from agent.readiness.essentials.code import CodeDigests, CodeTree
from agent.readiness.files import disk, survey
from recovery_kits.contract import Same
from tests.support.capabilities import needs, program
from tests.support.pem_files import IS_CA, SIGNS_CERTIFICATES, authority, issue

ROOT_CA = authority("Shop Root")
OTHER_CA = authority("Shop Root 2", days=3_000)
ISSUING_CA = authority("Shop Issuer", issuer=ROOT_CA, days=500)
FIRST = issue("db-01", issuer=ISSUING_CA)
SECOND = issue("db-02", issuer=ISSUING_CA)
RENEWED = issue("db-01", issuer=ISSUING_CA, days=180)
SETTINGS = b"port = 1\nserver_id = 1\n"
HOSTS = x509.SubjectAlternativeName([x509.DNSName("shop.example")])
SERVES = x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])


def fingerprint_item(kind, path, scope):
    return asyncio.run(HostFacts(None).fingerprints([Same(kind, str(path))], scope))[Same(kind, str(path))]


CONSUMERS = {
    "named": partial(fingerprint_item, "file"),
    "tree": lambda path, scope: asyncio.run(HostFacts(None).tree_fingerprints([path.parent / TREE], scope)),
    "history": lambda path, scope: read_files([str(path)], scope)[str(path)].digest,
    "code": lambda path, scope: CodeDigests().total(CodeTree(str(path.parent)), scope, ()),
    "copy": lambda path, scope: survey.essentials(disk.read_file(path, scope)[0]),
}
ALL = set(CONSUMERS)


def write(content):
    return lambda path: path.write_bytes(content)


def replace_with_link(path):
    path.symlink_to(path.rename(path.parent.parent / "target"))


# Each row has the contents at first, the change, and the consumers that must see it.
CHANGES = {
    "rewritten with the same contents": (SETTINGS, write(SETTINGS), set()),
    "edited": (SETTINGS, write(b"port = 2\nserver_id = 1\n"), ALL),
    "edited in an accepted setting": (SETTINGS, write(b"port = 1\nserver_id = 2\n"), {"code"}),
    "deleted": (SETTINGS, Path.unlink, ALL),
    "no longer executable": (SETTINGS, lambda path: path.chmod(0o644), {"history", "copy"}),
    "replaced with a link to the same contents": (SETTINGS, replace_with_link, ALL - {"named"}),
    "a CA is appended": (ROOT_CA.pem, write(ROOT_CA.pem + OTHER_CA.pem), ALL),
    "a CA is replaced on the same day": (ROOT_CA.pem, write(authority("Shop Root").pem), ALL),
    "edited beside an inline CA": (b"port 1194\n" + ROOT_CA.pem, write(b"port 443\n" + ROOT_CA.pem), ALL),
    "another host's certificate": (FIRST.pem + FIRST.key, write(SECOND.pem + SECOND.key), ALL - {"named"}),
    "a certificate is renewed": (FIRST.pem, write(RENEWED.pem), ALL),
    "a certificate loses its key": (FIRST.pem + FIRST.key, write(FIRST.pem), ALL),
}


@pytest.mark.parametrize("change", CHANGES)
def test_each_change_is_seen_by_exactly_its_consumers(tmp_path, change):
    content, apply, expected = CHANGES[change]
    path = tmp_path / "app" / "file.sh"
    path.parent.mkdir()
    path.write_bytes(content)
    path.chmod(0o755)
    scope = Scope([Path(f"{path}:server_id")])
    before = {name: read(path, scope) for name, read in CONSUMERS.items()}
    apply(path)
    assert {name for name, read in CONSUMERS.items() if read(path, scope) != before[name]} == expected


def fingerprint(content):
    facts = FileFacts(FileKind.REGULAR, size=len(content), head=content, details={Detail.SHARED_DIGEST: "0"})
    return file_rules.named_fingerprint(facts)


def is_compared_by_expiry(content):
    return fingerprint(content).startswith("valid until ")


def block(label):
    return f"-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n".encode()


SERVER_FILES = {
    "alone": FIRST.pem,
    "with a repeated certificate": FIRST.pem + FIRST.pem + ISSUING_CA.pem,
    "with a cross-signed issuer": FIRST.pem + ISSUING_CA.pem + authority("Shop Issuer", issuer=OTHER_CA).pem,
    "with parameters": block("EC PARAMETERS") + FIRST.key + FIRST.pem + block("DH PARAMETERS"),
    "with an encrypted key": FIRST.pem + block("ENCRYPTED PRIVATE KEY"),
    "with comments": b"# issued for db-01\n\n" + FIRST.pem + b"  # the chain\n" + ISSUING_CA.pem,
    "with CRLF": (FIRST.pem + FIRST.key).replace(b"\n", b"\r\n"),
    "with byte order marks": b"\xef\xbb\xbf" + FIRST.pem + b"\xef\xbb\xbf" + ISSUING_CA.pem,
    "with trailing spaces": FIRST.pem.replace(b"\n", b" \n"),
    "without a final newline": FIRST.pem.rstrip(),
    "self-signed without extensions": issue("db-01.example.ca").pem,
    "self-signed CA with host names": issue("Shop", IS_CA, HOSTS).pem,
    "self-signed CA that serves": issue("Shop", IS_CA, SIGNS_CERTIFICATES, HOSTS, SERVES).pem,
}
SIGNING_CA = authority("proxy")
OTHER_FILES = {
    "a root": ROOT_CA.pem,
    "a root that is only marked as a CA": issue("shop", IS_CA).pem,
    "a root without extensions": issue("Shop CA").pem,
    "a root with a host name": issue("shop.example", IS_CA, SIGNS_CERTIFICATES, HOSTS).pem,
    "an issuer for servers": issue("R3", IS_CA, SIGNS_CERTIFICATES, SERVES, issuer=ROOT_CA).pem,
    "a chain of CAs": ISSUING_CA.pem + ROOT_CA.pem,
    "a CA with its key": SIGNING_CA.pem + SIGNING_CA.key,
    "two servers": FIRST.pem + SECOND.pem + ISSUING_CA.pem,
    "an unrelated CA": FIRST.pem + ISSUING_CA.pem + OTHER_CA.pem,
    "another server's key": FIRST.pem + SECOND.key,
    "a damaged key": FIRST.pem + block("PRIVATE KEY"),
    "a truncated key": FIRST.pem + FIRST.key[:-40],
    "a revocation list": FIRST.pem + block("X509 CRL"),
    "a code signer": issue("dev", x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CODE_SIGNING])).pem,
    "a setting before": b"port 443\n" + FIRST.pem,
    "a setting after": FIRST.pem + b"  port 443\n",
    "a setting after a description": b"Bag Attributes\n    a: b\nport 443\n" + FIRST.pem,
    "a YAML document": b"Certificate:\n  port: 443\n" + FIRST.pem,
    "a key alone": FIRST.key,
}


@pytest.mark.parametrize("name", SERVER_FILES)
def test_servers_certificate_is_compared_by_expiry(name):
    assert is_compared_by_expiry(SERVER_FILES[name])


@pytest.mark.parametrize("name", OTHER_FILES)
def test_file_with_anything_else_is_compared_by_contents(name):
    assert fingerprint(OTHER_FILES[name]) == "contents 0"


def test_order_of_the_blocks_does_not_matter():
    orders = permutations([FIRST.pem, FIRST.key, ISSUING_CA.pem, ROOT_CA.pem])
    assert {fingerprint(b"".join(order)) for order in orders} == {"valid until 2090-04-01 with its key"}


def test_chain_that_expires_first_does_not_hide_a_renewal():
    chain = authority("Shop Issuer", issuer=ROOT_CA, days=1).pem
    assert fingerprint(FIRST.pem + chain) == "valid until 2090-04-01 (its chain until 2090-01-02)"
    assert fingerprint(RENEWED.pem + chain) != fingerprint(FIRST.pem + chain)


def test_setting_beyond_the_head_of_a_file_is_compared(tmp_path):
    (tmp_path / "file").write_bytes(FIRST.pem + b"\n" * file_facts.MAX_HEAD_BYTES + b"port 443\n")
    assert fingerprint_item("file", tmp_path / "file", Scope()).startswith("contents ")


REQUEST = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out crt -subj"
EXPORT = "openssl pkcs12 -export -in crt -inkey key -name shop -passout pass: | openssl pkcs12 -passin pass:"


@needs(program("openssl"))
@pytest.mark.parametrize(
    ("subject", "command", "is_server"),
    [
        ("/CN=db-01.example.com", "cat crt", True),
        ("/CN=shop", "cat crt", True),
        ("/CN=shop -set_serial 0 -addext authorityKeyIdentifier=issuer:always", "cat crt", True),
        ("/O=Shop", "cat crt key", True),
        ("/CN=db-01", "openssl x509 -in crt -text; openssl pkey -in key -text", True),
        ("/CN=db-01", "cat crt; openssl ec -in key -aes128 -passout pass:secret", True),
        ("/CN=db-01", f"{EXPORT} -nodes", True),
        ("/CN=root.example.com", "cat crt", False),
        ("/CN=ShopCA", "cat crt key", False),
        ("'/CN=Shop Trust'", "cat crt", False),
        ("/O=Shop", "cat crt", False),
    ],
)
def test_output_of_openssl_is_classified(tmp_path, subject, command, is_server):
    script = f"{REQUEST} {subject} && {command}"
    done = subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True, capture_output=True, timeout=30)
    assert is_compared_by_expiry(done.stdout) is is_server


def test_inserted_setting_is_never_hidden():
    generator = random.Random(1)
    for _ in range(200):
        lines = generator.choice(list(SERVER_FILES.values())).split(b"\n")
        lines.insert(generator.randrange(len(lines) + 1), b"listen_port = 443;")
        assert not is_compared_by_expiry(b"\n".join(lines))


@pytest.mark.filterwarnings("ignore")  # The library warns about some malformed certificates.
def test_damaged_certificate_has_a_fingerprint():
    generator = random.Random(1)
    original = issue("Shop", IS_CA, HOSTS, SERVES)
    for _ in range(1_000):
        content = bytearray(original.pem + original.key)
        content[generator.randrange(len(content))] = generator.choice(b"ABCDQgw/+019-\n")
        assert fingerprint(bytes(content)).startswith(("contents ", "valid until "))


def test_pipe_directory_and_loop_are_not_read(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to("loop")
    assert read_facts(tmp_path / "pipe", details=list(Detail)).kind is FileKind.OTHER
    assert {fingerprint_item("file", tmp_path / name, Scope()) for name in ("pipe", "loop", ".")} == {ABSENT}


@pytest.mark.parametrize(
    ("owners", "expected"),
    [
        ("valid until 2030-01-01 with its key", "something other than a server's certificate"),
        ("a link to /etc/other.pem", "a regular file"),
    ],
)
def test_difference_says_why_a_file_is_not_compared_by_expiry(owners, expected):
    fact = Fingerprint(about="web", kind="file", name="/etc/site.pem", value=owners)
    assert f"differs: {expected}" in differences._mismatch(fact, "contents 0123456789ab", "a", "web").problem
