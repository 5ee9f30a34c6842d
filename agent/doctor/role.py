"""Checks that the node uses the credentials of its IAM role, and that unprivileged users cannot get them.

By default, the instance metadata service (IMDS) gives the credentials to any process on the host.
"""

import ctypes
import os
from collections.abc import Iterator

from agent.aws.errors import INSTANCE_ROLE, AwsError
from agent.aws.metadata import DISABLED_HINT, DISABLED_REASON, is_imds_disabled, is_imds_reachable
from agent.doctor.contract import DoctorVerdict, FactUnavailableError, ok, problem, require_fact, warning

_NOBODY_UID = 65_534


def unprivileged_user_reaches_imds(timeout_s: float) -> bool | FactUnavailableError:
    """Return whether an unprivileged user can connect to the instance metadata service (IMDS).

    Return a FactUnavailableError if that cannot be tested. Blocks for at most twice `timeout_s`.
    """
    if is_imds_disabled():
        return FactUnavailableError(DISABLED_REASON, DISABLED_HINT)
    if not is_imds_reachable(timeout_s):
        return FactUnavailableError(
            "the instance metadata service (IMDS) did not respond",
            "run `kage doctor` as root, and see the result of the `metadata` check",
        )
    libc = ctypes.CDLL(None)
    # setfsuid affects only this thread. The packet filter attributes a connection to the fsuid of the thread
    # that opens it.
    libc.setfsuid(_NOBODY_UID)
    try:
        # An invalid ID changes nothing, and the call returns the current fsuid.
        if libc.setfsuid(-1) != _NOBODY_UID:
            return FactUnavailableError(
                "cannot test IMDS access as an unprivileged user: this process is not permitted to "
                "change its user ID",
                "run `kage doctor` as root",
            )
        return is_imds_reachable(timeout_s)
    finally:
        libc.setfsuid(os.geteuid())


def check_metadata_access(
    open_to_all: bool | FactUnavailableError, *, is_required: bool = True
) -> Iterator[DoctorVerdict]:
    """Check that unprivileged users cannot get the node's IAM role credentials from the metadata service.

    A user with those credentials could change the cluster's routes and write votes to its arbiter. The
    restriction can lock applications out of AWS, so it `is_required` only once the operator has enabled it.
    """
    if require_fact(open_to_all):
        yield (problem if is_required else warning)(
            "every user on this host can get the node's IAM role credentials from the instance "
            "metadata service",
            "run `systemctl enable --now kagemusha-metadata.service`. If users other than root need "
            "the role, first list them in /etc/kagemusha/environment, for example "
            "KAGE_METADATA_USERS=postgres,backup",
        )
    else:
        yield ok("unprivileged users on this host cannot reach the instance metadata service")


def find_credential_source() -> str | FactUnavailableError:
    """Return the source of this process's AWS credentials. Performs blocking I/O."""
    from agent.aws.credentials import node_credentials  # noqa: PLC0415 (botocore takes 0.2 s to import)

    credentials = node_credentials()
    try:
        credentials.get_frozen_credentials()
    except AwsError as error:
        return FactUnavailableError(f"cannot load the AWS credentials: {error.text}", error.step)
    return credentials.source


def check_credential_source(source: str | FactUnavailableError) -> Iterator[DoctorVerdict]:
    """Warn of credentials that hide the instance role, because they can expire or lack its policy."""
    if require_fact(source) == INSTANCE_ROLE:
        yield ok(f"the AWS credentials come from {INSTANCE_ROLE}")
    else:
        yield warning(
            f"the AWS credentials come from {source} instead of {INSTANCE_ROLE}",
            "unless that is intended, remove them; the agent also reads /root/.aws and, when it starts, "
            "/etc/kagemusha/environment",
        )
