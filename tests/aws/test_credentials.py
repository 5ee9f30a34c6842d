"""Tests of the credential cache: renewal is separate from calls, which use the cached credentials until they
expire.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from botocore.credentials import Credentials, RefreshableCredentials
from botocore.exceptions import MetadataRetrievalError

from agent.aws.credentials import RENEW_BEFORE_S, CachedCredentials
from agent.aws.errors import AwsError, AwsFault

START_TIME = datetime(2026, 11, 22, tzinfo=UTC)
LIFETIME_S = 3_600


class Issuer:
    """A fake credential provider with its own clock that issues numbered credentials, each valid for one
    hour.

    Set `unreachable` to simulate a timeout, or `refusing` to simulate an instance without credentials.
    """

    def __init__(self) -> None:
        self.now, self.issued, self.unreachable, self.refusing = START_TIME, 0, False, False

    def advance(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)

    def load(self) -> Credentials | None:
        if self.unreachable:
            raise MetadataRetrievalError(error_msg="timed out")
        if self.refusing:
            return None
        self.issued += 1
        end = self.now + timedelta(seconds=LIFETIME_S)
        return RefreshableCredentials(
            f"AKIA{self.issued}", "hush", "hush", end, _never, "test", time_fetcher=lambda: self.now
        )


def _never() -> None:
    raise AssertionError("botocore refreshed by itself")


@pytest.fixture
def issuer() -> Issuer:
    return Issuer()


@pytest.fixture
def kept(issuer: Issuer) -> CachedCredentials:
    return CachedCredentials(issuer.load)


def access_key(kept: CachedCredentials) -> str:
    """Return the access key ID that a call would be signed with."""
    return str(kept.get_frozen_credentials().access_key)


def needs_refresh(kept: CachedCredentials) -> bool:
    """Return whether the credentials need renewal. A function call keeps mypy from narrowing the changing
    property.
    """
    return kept.needs_refresh


def test_calls_use_cached_credentials_until_expiry(issuer: Issuer, kept: CachedCredentials) -> None:
    assert access_key(kept) == "AKIA1"
    issuer.advance(LIFETIME_S - 1)
    issuer.unreachable = True
    assert (access_key(kept), issuer.issued) == ("AKIA1", 1)


def test_credentials_are_renewed_once_15_minutes_before_expiry(
    issuer: Issuer, kept: CachedCredentials
) -> None:
    assert not needs_refresh(kept), "nobody has wanted any yet"
    access_key(kept)
    issuer.advance(LIFETIME_S - RENEW_BEFORE_S - 1)
    assert not needs_refresh(kept)
    issuer.advance(2)
    assert needs_refresh(kept)
    kept.renew()
    kept.renew()
    assert (access_key(kept), issuer.issued, needs_refresh(kept)) == ("AKIA2", 2, False)


def make_unreachable(issuer: Issuer) -> None:
    issuer.unreachable = True


def make_refusing(issuer: Issuer) -> None:
    issuer.refusing = True


@pytest.mark.parametrize(
    ("trouble", "kind"), [(make_unreachable, AwsFault.NETWORK), (make_refusing, AwsFault.AUTH)]
)
def test_cached_credentials_are_used_until_expiry_while_renewal_fails(
    issuer: Issuer, kept: CachedCredentials, trouble: Callable[[Issuer], None], kind: AwsFault
) -> None:
    access_key(kept)
    issuer.advance(LIFETIME_S - 60)
    trouble(issuer)
    with pytest.raises(AwsError) as caught:
        kept.renew()
    assert caught.value.kind is kind
    assert (access_key(kept), needs_refresh(kept)) == ("AKIA1", True)
    issuer.advance(61)
    with pytest.raises(AwsError) as caught:
        access_key(kept)
    assert caught.value.kind is kind
    issuer.unreachable = issuer.refusing = False
    assert access_key(kept) == "AKIA2"


def test_already_expired_new_credentials_raise_inconclusive_aws_error(issuer: Issuer) -> None:
    """botocore raises `RuntimeError` in this case, which occurs if the clock is ahead or the ECS or EKS agent
    lags.
    """

    def refresh() -> dict[str, str]:
        return {"access_key": "a", "secret_key": "b", "token": "c", "expiry_time": START_TIME.isoformat()}

    old = RefreshableCredentials(
        "a", "b", "c", START_TIME, refresh, "test", time_fetcher=lambda: START_TIME + timedelta(hours=1)
    )
    with pytest.raises(AwsError, match="clock") as caught:
        CachedCredentials(lambda: old).renew()
    assert caught.value.unanswered


@pytest.mark.parametrize(
    ("role", "then"), [(None, "AKIA2"), ("arn:aws:iam::123456789012:role/other", "AKIA1")]
)
def test_only_instance_role_credentials_are_reloaded_after_five_minutes(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, role: str | None, then: str
) -> None:
    """The credentials of a deleted instance role are rejected hours before they expire, so they are reloaded
    early.

    The credentials of an assumed role are not reloaded early.
    """

    def now_s() -> float:
        return issuer.now.timestamp()

    monkeypatch.setattr("agent.aws.credentials.time", SimpleNamespace(monotonic=now_s))
    kept = CachedCredentials(issuer.load, role)
    access_key(kept)
    issuer.advance(299)
    assert not needs_refresh(kept)
    issuer.advance(1)
    assert access_key(kept) == "AKIA1", "no call waits for it"
    kept.renew()
    assert (access_key(kept), needs_refresh(kept)) == (then, False)


def test_static_credentials_do_not_need_refresh() -> None:
    kept = CachedCredentials(lambda: Credentials("AKIA", "hush"))
    assert access_key(kept) == "AKIA"
    assert not needs_refresh(kept)


def test_credentials_repr_hides_secret(issuer: Issuer, kept: CachedCredentials) -> None:
    access_key(kept)
    assert "hush" not in repr(kept)
