"""Detection of the operating systems and modes in which the agent cannot run."""

import sys
from pathlib import Path

IS_LINUX = sys.platform == "linux"
CIPHER_PROBLEM = "this host forbids BLAKE2b or ChaCha20-Poly1305, as FIPS mode does, and the agent needs both"
CIPHER_REMEDY = "use a host that is not in FIPS mode"
_FIPS_FLAG = Path("/proc/sys/crypto/fips_enabled")


def is_in_fips_mode() -> bool:
    """Return whether the kernel was booted in FIPS mode."""
    try:
        return _FIPS_FLAG.read_text().strip() == "1"
    except OSError:
        return False


def has_ciphers() -> bool:
    """Return whether the algorithms of the cluster protocol work on this host.

    FIPS mode alone does not answer this, because only some distributions enforce it in Python.
    """
    import hashlib  # noqa: PLC0415 (most subcommands need none of these)

    from cryptography.exceptions import UnsupportedAlgorithm  # noqa: PLC0415
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305  # noqa: PLC0415

    try:
        ChaCha20Poly1305(hashlib.blake2b(digest_size=32, person=b"kage test").digest())
    except (
        TypeError,
        ValueError,
        UnsupportedAlgorithm,
    ):  # RHEL's replacement of blake2b lacks the arguments.
        return False
    return True
