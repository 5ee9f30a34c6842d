"""Builds certificates and keys as PEM text, for tests of the comparison of files."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

START = datetime(2090, 1, 1, tzinfo=UTC)
IS_CA = x509.BasicConstraints(ca=True, path_length=None)
SIGNS_CERTIFICATES = x509.KeyUsage(*[False] * 5, *[True] * 2, *[False] * 2)


@dataclass
class Issued:
    """A certificate and its private key."""

    subject: x509.Name
    private_key: ec.EllipticCurvePrivateKey
    pem: bytes

    @property
    def key(self) -> bytes:
        return self.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def issue(name: str, *extensions: x509.ExtensionType, issuer: Issued | None = None, days: int = 90) -> Issued:
    """Return a certificate with a new key, which is self-signed unless it has an `issuer`."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    signer = issuer or Issued(subject, key, b"")
    builder = x509.CertificateBuilder(
        signer.subject, subject, key.public_key(), 1, START, START + timedelta(days)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return Issued(subject, key, builder.sign(signer.private_key, hashes.SHA256()).public_bytes(Encoding.PEM))


def authority(name: str, *, issuer: Issued | None = None, days: int = 900) -> Issued:
    """Return the certificate of a CA."""
    return issue(name, IS_CA, SIGNS_CERTIFICATES, issuer=issuer, days=days)
