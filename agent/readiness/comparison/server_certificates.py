"""Recognizes a PEM file that holds nothing but a server's certificate, its chain and its key.

Each node may have its own version of such a file. The functions are pure.

Invariants:
- The result depends only on the contents, so two nodes with the same file always agree.
- In doubt, a file is not a server's certificate, so that its differences are reported.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from agent.system.files.pem import normalize_pem

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_MAX_CERTIFICATES = 16
_BLOCK = re.compile(
    rb"^-----BEGIN ([A-Z0-9. ]+)-----[ \t]*\n(?:(?:Proc-Type|DEK-Info):.*\n)*"
    rb"[A-Za-z0-9+/=\s]*-----END \1-----[ \t]*$",
    re.MULTILINE,
)
# OpenSSL writes the curve before a key, and servers such as HAProxy read DH parameters from the same file.
_PARAMETERS = frozenset({b"EC PARAMETERS", b"DH PARAMETERS", b"X9.42 DH PARAMETERS"})
_KEY_FIELDS = (
    rb"modulus|(?:public|private)Exponent|(?:prime|exponent)\d|coefficient|priv|pub|ASN1 OID|NIST CURVE"
)
# `openssl pkcs12` and the option `-text` describe a block with a heading and indented lines.
_DESCRIPTION = re.compile(
    rb"^(?:(?:Bag|Key) Attributes.*|Certificate:(?=\n +Data:\n)|(?:\w+ )?Private-Key:.*)"
    rb"(?:\n(?:[ \t].*|(?:" + _KEY_FIELDS + rb"):.*|$))*",
    re.MULTILINE,
)
_REMARK = re.compile(rb"(?:#.*|(?:subject|issuer)=.*=.*)?")
_HOST_NAME = re.compile(r"(\*\.)?[\w-]+(\.[\w-]+)*")
_AUTHORITY_NAME = re.compile(r"(?i:(?<![a-z])(my|test)?ca(?![a-z])|root|intermediate|authority)|[a-z]CA")


class ServerCertificate(NamedTuple):
    """The certificate that a server presents, and whether the same file holds its private key."""

    certificate: Certificate
    has_key: bool


def find_server_certificate(content: bytes, certificates: Sequence[Certificate]) -> ServerCertificate | None:
    """Return the server's own among a file's `certificates`, or None if the file holds anything else."""
    if not 0 < len(certificates) <= _MAX_CERTIFICATES:
        return None
    from cryptography import exceptions, x509  # noqa: PLC0415 (few clusters compare certificates)

    text = normalize_pem(content)
    others = [block for block in _BLOCK.finditer(text) if block[1] not in {b"CERTIFICATE", *_PARAMETERS}]
    keys = [block[0] for block in others if block[1].endswith(b"PRIVATE KEY")]
    if len(keys) != len(others) or not _has_only_descriptions(text):
        return None
    try:
        leaf = _find_leaf(set(certificates))
        if leaf is None or not all(_is_key_of(key, leaf) for key in set(keys)):
            return None
        return ServerCertificate(leaf, bool(keys)) if _identifies_host(leaf, has_key=bool(keys)) else None
    except (
        ValueError,
        TypeError,
        exceptions.UnsupportedAlgorithm,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        return None  # The names, the extensions and the keys are parsed only on access.


def without_pem_blocks(content: bytes) -> bytes:
    """Return the text around a file's certificates and keys."""
    return _BLOCK.sub(b"", normalize_pem(content))


def _has_only_descriptions(text: bytes) -> bool:
    """Return whether all text around the PEM blocks is a comment, or a tool's description of a block."""
    rest = _DESCRIPTION.sub(b"", _BLOCK.sub(b"#", text))
    return all(_REMARK.fullmatch(line.strip()) for line in rest.split(b"\n"))


def _find_leaf(certificates: set[Certificate]) -> Certificate | None:
    """Return the certificate of which all others are direct or indirect issuers, in any order."""
    leaves = [
        certificate
        for certificate in certificates
        if not any(other.issuer == certificate.subject for other in certificates - {certificate})
    ]
    if len(leaves) != 1:
        return None
    chain = list(leaves)
    for member in chain:  # The list grows. A cross-signed issuer has several certificates.
        chain += [other for other in certificates.difference(chain) if other.subject == member.issuer]
    return leaves[0] if len(chain) == len(certificates) else None


def _is_key_of(key: bytes, certificate: Certificate) -> bool:
    """Return whether a private key matches a certificate. A key with a passphrase is assumed to match."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

    if key.startswith(b"-----BEGIN ENCRYPTED") or b"Proc-Type:" in key:
        return True
    # The key is only compared, and the validation of an RSA key can take a second.
    loaded = load_pem_private_key(key, None, unsafe_skip_rsa_key_validation=True)
    return loaded.public_key() == certificate.public_key()


def _identifies_host(certificate: Certificate, *, has_key: bool) -> bool:
    """Return whether a certificate is a host's own, rather than an authority that an application trusts."""
    from cryptography import x509  # noqa: PLC0415

    extensions = {type(extension.value): extension.value for extension in certificate.extensions}
    purposes = set(extensions.get(x509.ExtendedKeyUsage, ()))
    tls = {x509.oid.ExtendedKeyUsageOID.SERVER_AUTH, x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH}
    if purposes and purposes.isdisjoint(tls):
        return False
    constraints = extensions.get(x509.BasicConstraints)
    if not (constraints.ca if constraints else certificate.issuer == certificate.subject):
        return True
    # The certificate could sign others, but `openssl req -x509` also marks a server's certificate as a CA.
    alternatives = extensions.get(x509.SubjectAlternativeName, ())
    names_hosts = any(isinstance(name, x509.DNSName | x509.IPAddress) for name in alternatives)
    usage = extensions.get(x509.KeyUsage)
    if (usage and usage.key_cert_sign) or (constraints and constraints.path_length is not None):
        return names_hosts and bool(purposes)
    names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    name = str(names[0].value) if names else ""
    if names_hosts or _AUTHORITY_NAME.search(name.partition(".")[0]):
        return names_hosts
    # OpenSSL's default mark comes with a key identifier, so a mark without one is deliberate.
    is_deliberate = constraints is not None and x509.SubjectKeyIdentifier not in extensions
    return has_key or (not is_deliberate and bool(_HOST_NAME.fullmatch(name)))
