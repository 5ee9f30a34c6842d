"""Derive the certificates for mutual TLS between cluster nodes from the cluster key.

Invariants:
- A certificate is a deterministic function of a secret that every node derives from the cluster key, so
  certificates never need to be distributed, renewed or backed up.
- Only a holder of the secret has the private key, and no other certificate is trusted.
- During a rotation of the cluster key, the certificates of both keys are trusted, and a node presents the
  certificate of the key that is in use.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import NameOID

from recovery_kits.mirror.relay.handshake import RelayCredentials

# A certificate is valid for as long as its cluster key is, so validation does not depend on any clock.
_NOT_BEFORE, _NOT_AFTER = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_NAME_DIGITS, _SERIAL_BYTES = 16, 16


def credentials(secrets: Sequence[bytes]) -> RelayCredentials:
    """Derive TLS credentials deterministically from `secrets`, each of which is 32 bytes long.

    The first secret provides the certificate and private key to present. The certificates of all secrets are
    trusted.
    """
    keys = [Ed25519PrivateKey.from_private_bytes(secret) for secret in secrets]
    certificates = [_certificate(key) for key in keys]
    private = keys[0].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return RelayCredentials(certificates[0], private.decode(), "".join(certificates))


def _certificate(key: Ed25519PrivateKey) -> str:
    """Return a self-signed certificate for `key` in PEM format.

    Ed25519 signatures are deterministic (RFC 8032), so all nodes produce the same certificate.
    """
    public = key.public_key()
    raw = public.public_bytes(Encoding.Raw, PublicFormat.Raw)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"kagemusha {raw.hex()[:_NAME_DIGITS]}")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=public,
        serial_number=int.from_bytes(b"\1" + raw[: _SERIAL_BYTES - 1], "big"),
        not_valid_before=_NOT_BEFORE,
        not_valid_after=_NOT_AFTER,
    ).add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.sign(key, None).public_bytes(Encoding.PEM).decode()
