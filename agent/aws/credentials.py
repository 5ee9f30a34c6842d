"""What calls are signed with: kept in memory, and renewed beside the calls.

Its invariants:
- a call takes what is kept, at once, for as long as that lasts: botocore itself would ask for new
  credentials in the middle of a call from 15 minutes before their end, and fail it in the last 10;
- the node's own are read again every few minutes: they stop working long before their end when the instance
  gets another role and the old one is deleted, or when the role's sessions are revoked;
- credentials that can't be renewed are used until they end;
- once they have ended, or where there are none, a call waits for new ones and fails without.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any

from botocore.credentials import (
    Credentials,
    DeferredRefreshableCredentials,
    ReadOnlyCredentials,
    RefreshableCredentials,
    create_assume_role_refresher,
)

from agent.aws.error_mapping import in_our_words
from agent.aws.errors import CREDENTIALS_STEP, AwsError, AwsFault
from agent.aws.metadata import require_no_role
from agent.aws.setup import CallLimits, new_session

RENEW_BEFORE_S = 900  # before their end: IMDS has new ones by then, and may be away for a while
READ_AGAIN_S = 300  # the node's own
ROLE_LIFE_S = 3_600  # the longest that AWS grants to who has a role already, as an instance has
METADATA_TIMEOUT_S = 1.0
ASSUME = "AssumeRole"


class KeptCredentials(Credentials):
    """One identity's credentials, shared by its clients; used by several threads."""

    def __init__(self, load: Callable[[], Credentials | None], role: str | None = None) -> None:
        super().__init__("", "", method="kept")  # nobody asks it for more than the frozen ones
        self.role = role  # an ARN; None: the node's own
        self._load = load
        self._kept: tuple[Credentials, ReadOnlyCredentials] | None = None
        self._loaded_s = 0.0
        self._loading = threading.Lock()

    @property
    def due(self) -> bool:
        """Whether they end soon, or there may be other ones."""
        old = self.role is None and time.monotonic() - self._loaded_s >= READ_AGAIN_S
        return self._kept is not None and (old or _ends(self._kept[0], RENEW_BEFORE_S))

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Called by botocore for each call; raises AwsError."""
        kept = self._kept
        return kept[1] if kept and not _ends(kept[0], 0) else self.renew(early=False)

    def renew(self, *, early: bool = True) -> ReadOnlyCredentials:
        """Load new ones if those kept have ended, or `early` if they are due; blocks, raises AwsError."""
        with self._loading:
            if self._kept and not (self.due if early else _ends(self._kept[0], 0)):
                return self._kept[1]  # another thread was quicker
            with in_our_words("sts", ASSUME if self.role else "credentials", self.role):
                loaded = self._load()
                frozen = loaded.get_frozen_credentials() if loaded else None
            if loaded is None or frozen is None:
                text = "there are no credentials"
                raise AwsError(
                    AwsFault.AUTH, "credentials", "NoCredentialsError", text=text, step=CREDENTIALS_STEP
                )
            self._loaded_s, self._kept = time.monotonic(), (loaded, frozen)
            return frozen

    def load_credentials(self) -> Credentials:
        """Itself: this is what a botocore session calls its provider of credentials by."""
        return self

    def close(self) -> None:
        """Drop connections."""


class Assumed(KeptCredentials):
    """A role's credentials, which STS gives for the node's own."""

    def __init__(
        self, own: KeptCredentials, role: str, session_name: str, *, region: str, limits: CallLimits
    ) -> None:
        with in_our_words("sts", ASSUME, role):
            session = new_session()
            session.register_component("credential_provider", own)
            self._sts: Any = session.create_client("sts", region, config=limits.config())
        wish = {"RoleArn": role, "RoleSessionName": session_name, "DurationSeconds": ROLE_LIFE_S}
        assume = create_assume_role_refresher(self._sts, wish)
        super().__init__(lambda: DeferredRefreshableCredentials(assume, "assume-role"), role)

    def close(self) -> None:
        """Drop connections."""
        self._sts.close()


def own_credentials() -> KeptCredentials:
    """The node's own: the environment's, else those of the instance's role."""
    return KeptCredentials(_find_own)


def _find_own() -> Credentials | None:
    """None only where the instance certainly has no role: botocore says so too while IMDS doesn't answer."""
    found = new_session().get_credentials()
    if found is None and os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() != "true":
        require_no_role(METADATA_TIMEOUT_S)
    return found


def _ends(credentials: Credentials, within_s: int) -> bool:
    return isinstance(credentials, RefreshableCredentials) and credentials.refresh_needed(within_s)
