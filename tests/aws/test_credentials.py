"""Tests of the credential cache: renewal is separate from calls, which use the cached credentials until they
expire.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from botocore.credentials import Credentials, RefreshableCredentials
from botocore.exceptions import MetadataRetrievalError

from agent.aws.credentials import RENEW_BEFORE_S, KeptCredentials
from agent.aws.errors import AwsError, AwsFault

BEGIN = datetime(2026, 11, 22, tzinfo=UTC)
LIFE_S = 3_600


class Issuer:
    """A fake credential provider with its own clock that issues numbered credentials, each valid for one
    hour.

    Set `unreachable` to simulate a timeout, or `refusing` to simulate an instance without credentials.
    """

    def __init__(self) -> None:
        self.now, self.issued, self.away, self.refusing = BEGIN, 0, False, False

    def wait(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)

    def load(self) -> Credentials | None:
        if self.away:
            raise MetadataRetrievalError(error_msg="timed out")
        if self.refusing:
            return None
        self.issued += 1
        end = self.now + timedelta(seconds=LIFE_S)
        return RefreshableCredentials(
            f"AKIA{self.issued}", "hush", "hush", end, _never, "test", time_fetcher=lambda: self.now
        )


def _never() -> None:
    raise AssertionError("botocore refreshed by itself")


@pytest.fixture
def issuer() -> Issuer:
    return Issuer()


@pytest.fixture
def kept(issuer: Issuer) -> KeptCredentials:
    return KeptCredentials(issuer.load)


def key(kept: KeptCredentials) -> str:
    """Return the access key ID that a call would be signed with."""
    return str(kept.get_frozen_credentials().access_key)


def due(kept: KeptCredentials) -> bool:
    """Return whether the credentials need renewal. A function call keeps mypy from narrowing the changing
    property.
    """
    return kept.due


def test_calls_use_cached_credentials_until_expiry(issuer: Issuer, kept: KeptCredentials) -> None:
    assert key(kept) == "AKIA1"
    issuer.wait(LIFE_S - 1)
    issuer.away = True
    assert (key(kept), issuer.issued) == ("AKIA1", 1)


def test_credentials_are_renewed_once_15_minutes_before_expiry(issuer: Issuer, kept: KeptCredentials) -> None:
    assert not due(kept), "nobody has wanted any yet"
    key(kept)
    issuer.wait(LIFE_S - RENEW_BEFORE_S - 1)
    assert not due(kept)
    issuer.wait(2)
    assert due(kept)
    kept.renew()
    kept.renew()
    assert (key(kept), issuer.issued, due(kept)) == ("AKIA2", 2, False)


def away(issuer: Issuer) -> None:
    issuer.away = True


def refusing(issuer: Issuer) -> None:
    issuer.refusing = True


@pytest.mark.parametrize(("trouble", "kind"), [(away, AwsFault.NETWORK), (refusing, AwsFault.AUTH)])
def test_cached_credentials_are_used_until_expiry_while_renewal_fails(
    issuer: Issuer, kept: KeptCredentials, trouble: Callable[[Issuer], None], kind: AwsFault
) -> None:
    key(kept)
    issuer.wait(LIFE_S - 60)
    trouble(issuer)
    with pytest.raises(AwsError) as caught:
        kept.renew()
    assert caught.value.kind is kind
    assert (key(kept), due(kept)) == ("AKIA1", True)
    issuer.wait(61)
    with pytest.raises(AwsError) as caught:
        key(kept)
    assert caught.value.kind is kind
    issuer.away = issuer.refusing = False
    assert key(kept) == "AKIA2"


def test_already_expired_new_credentials_raise_inconclusive_aws_error(issuer: Issuer) -> None:
    """botocore raises `RuntimeError` in this case, which occurs if the clock is ahead or the ECS or EKS agent
    lags.
    """

    def refresh() -> dict[str, str]:
        return {"access_key": "a", "secret_key": "b", "token": "c", "expiry_time": BEGIN.isoformat()}

    old = RefreshableCredentials(
        "a", "b", "c", BEGIN, refresh, "test", time_fetcher=lambda: BEGIN + timedelta(hours=1)
    )
    with pytest.raises(AwsError, match="clock") as caught:
        KeptCredentials(lambda: old).renew()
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
    kept = KeptCredentials(issuer.load, role)
    key(kept)
    issuer.wait(299)
    assert not due(kept)
    issuer.wait(1)
    assert key(kept) == "AKIA1", "no call waits for it"
    kept.renew()
    assert (key(kept), due(kept)) == (then, False)


def test_static_credentials_do_not_need_refresh() -> None:
    kept = KeptCredentials(lambda: Credentials("AKIA", "hush"))
    assert key(kept) == "AKIA"
    assert not due(kept)


def test_credentials_repr_hides_secret(issuer: Issuer, kept: KeptCredentials) -> None:
    key(kept)
    assert "hush" not in repr(kept)
