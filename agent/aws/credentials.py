"""An in-memory cache of AWS credentials that is refreshed in the background.

Invariants:
- A call uses the cached credentials without delay for as long as they are valid. By default, botocore would
  refresh them during a call from 15 minutes before they expire, and in the last 10 minutes it would fail the
  call if the refresh fails.
- The node's own credentials are reloaded every few minutes. They stop working long before they expire if the
  instance gets another role and the old one is deleted, or if the role's sessions are revoked.
- Credentials that cannot be refreshed remain in use until they expire.
- If the credentials have expired or were never loaded, a call waits for new ones, and fails if there are
  none.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from botocore.credentials import (
    Credentials,
    DeferredRefreshableCredentials,
    ReadOnlyCredentials,
    RefreshableCredentials,
    create_assume_role_refresher,
)

from agent.aws.error_mapping import translate_errors
from agent.aws.errors import CREDENTIALS_HINT, INSTANCE_ROLE, AwsError, AwsFault
from agent.aws.metadata import DISABLED_HINT, is_imds_disabled, require_no_role
from agent.aws.setup import CallLimits, new_session
from agent.aws.timeouts import CALL_TIMEOUTS
from agent.aws.transport import Transport

# Credentials are refreshed this long before they expire. IMDS has new ones by then, and the margin covers a
# temporary IMDS outage.
RENEW_BEFORE_S = 900
RELOAD_INTERVAL_S = 300  # the interval at which the node's own credentials are reloaded
ROLE_SESSION_DURATION_S = (
    3_600  # AWS's maximum for role chaining, which applies because the instance already has a role
)
METADATA_TIMEOUT_S = 1.0
ASSUME_ROLE = "AssumeRole"


class CachedCredentials(Credentials):
    """The cached credentials of one IAM identity, shared by all of its clients. Thread-safe."""

    def __init__(self, load: Callable[[], Credentials | None], role: str | None = None) -> None:
        super().__init__("", "", method="kept")  # Callers use only `get_frozen_credentials`.
        self.role = role  # the role's ARN, or None for the node's own credentials
        self._load = load
        self._cached: tuple[Credentials, ReadOnlyCredentials] | None = None
        self._loaded_at_s = 0.0
        self._load_lock = threading.Lock()

    @property
    def source(self) -> str:
        """Return where the cached credentials came from, or "" if none have been loaded."""
        return describe_source(self._cached[0]) if self._cached else ""

    @property
    def needs_refresh(self) -> bool:
        """Return whether the cached credentials expire soon, or are the node's own and due for a reload."""
        stale = self.role is None and time.monotonic() - self._loaded_at_s >= RELOAD_INTERVAL_S
        return self._cached is not None and (stale or _expires_within(self._cached[0], RENEW_BEFORE_S))

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return the cached credentials, loading them first if they are missing or have expired.

        botocore calls this method to sign each request. Raise AwsError if the credentials cannot be loaded.
        """
        cached = self._cached
        return cached[1] if cached and not _expires_within(cached[0], 0) else self.renew(early=False)

    def renew(self, *, early: bool = True) -> ReadOnlyCredentials:
        """Load new credentials if necessary, and return the current ones. Block, and raise AwsError on
        failure.

        With `early`, credentials are reloaded as soon as `needs_refresh` is true. Without it, they are
        reloaded only after they have expired.
        """
        with self._load_lock:
            if self._cached and not (self.needs_refresh if early else _expires_within(self._cached[0], 0)):
                return self._cached[1]  # Another thread has already refreshed them.
            with translate_errors("sts", ASSUME_ROLE if self.role else "credentials", self.role):
                loaded = self._load()
                frozen = loaded.get_frozen_credentials() if loaded else None
            if loaded is None or frozen is None:
                text = "no AWS credentials were found"
                step = DISABLED_HINT if is_imds_disabled() else CREDENTIALS_HINT
                raise AwsError(AwsFault.AUTH, "credentials", "NoCredentialsError", text=text, step=step)
            self._loaded_at_s, self._cached = time.monotonic(), (loaded, frozen)
            return frozen

    def load_credentials(self) -> Credentials:
        """Return `self`, so that this object can also serve as the credential provider of a botocore
        session.
        """
        return self

    def refresh_addresses(self) -> None:
        """Do nothing. Subclasses that connect to a host name refresh its addresses here."""

    def close(self) -> None:
        """Do nothing. Subclasses that have network connections close them here."""


class AssumedRoleCredentials(CachedCredentials):
    """The cached credentials of an IAM role, obtained from STS AssumeRole with the node's own credentials."""

    def __init__(
        self,
        source_credentials: CachedCredentials,
        role: str,
        session_name: str,
        *,
        region: str,
        limits: CallLimits,
    ) -> None:
        with translate_errors("sts", ASSUME_ROLE, role):
            session = new_session()
            session.register_component("credential_provider", source_credentials)
            self._sts: Any = session.create_client("sts", region, config=limits.config())
            self._transport = Transport(self._sts, limits)
        request = {
            "RoleArn": role,
            "RoleSessionName": session_name,
            "DurationSeconds": ROLE_SESSION_DURATION_S,
        }
        refresh = create_assume_role_refresher(self._sts, request)

        def assume() -> Any:
            with naming_source(source_credentials), translate_errors("sts", ASSUME_ROLE, role):
                return refresh()

        super().__init__(lambda: DeferredRefreshableCredentials(assume, "assume-role"), role)

    def refresh_addresses(self) -> None:
        """Refresh the addresses of STS in the background if they are due."""
        self._transport.refresh_addresses()

    def close(self) -> None:
        """Close the connections to STS."""
        self._transport.close()
        self._sts.close()


def describe_source(credentials: Credentials) -> str:
    """Return where botocore has found `credentials`, as a noun phrase."""
    home = os.path.expanduser("~")  # noqa: PTH111 (Path.home raises an error for a user without a home)
    sources = {
        "iam-role": INSTANCE_ROLE,
        "env": "the variable AWS_ACCESS_KEY_ID",
        "shared-credentials-file": os.environ.get("AWS_SHARED_CREDENTIALS_FILE", f"{home}/.aws/credentials"),
        "config-file": os.environ.get("AWS_CONFIG_FILE", f"{home}/.aws/config"),
    }
    return sources.get(credentials.method, f"the AWS SDK's {credentials.method} provider")


@contextmanager
def naming_source(credentials: CachedCredentials) -> Iterator[None]:
    """Add the source of the node's credentials to an access error, unless it is the instance role.

    The usual advice concerns that role, and does not help while other credentials take precedence over it.
    """
    try:
        yield
    except AwsError as error:
        if error.kind is not AwsFault.AUTH or credentials.role or credentials.source in {"", INSTANCE_ROLE}:
            raise
        text = f"{error.text} [the credentials come from {credentials.source}, not from {INSTANCE_ROLE}]"
        raise AwsError(error.kind, error.operation, error.code, text, error.step, error.role) from error


def node_credentials() -> CachedCredentials:
    """Return a cache for the node's own credentials, which come from the environment or the instance role."""
    return CachedCredentials(_find_node_credentials)


def _find_node_credentials() -> Credentials | None:
    """Find the node's own credentials. Return None only if the instance definitely has no role, or IMDS is
    disabled.

    botocore also returns None while IMDS is not responding, so that result is confirmed with IMDS, which
    raises AwsError if the instance may have a role.
    """
    session, timeouts = new_session(), CALL_TIMEOUTS.get()
    timeout_s = timeouts.read_s if timeouts else METADATA_TIMEOUT_S
    if timeout_s > session.get_config_variable("metadata_service_timeout"):
        session.set_config_variable("metadata_service_timeout", math.ceil(timeout_s))
    credentials = session.get_credentials()
    if credentials is None and not is_imds_disabled():
        require_no_role(timeout_s)
    return credentials


def _expires_within(credentials: Credentials, seconds: int) -> bool:
    return isinstance(credentials, RefreshableCredentials) and credentials.refresh_needed(seconds)
