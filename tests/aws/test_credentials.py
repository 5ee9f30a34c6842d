"""Credentials are renewed beside the calls; a call takes what is kept for as long as that lasts."""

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
    """Gives credentials of an hour, numbered; `away` or `refusing` on demand."""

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
    """A call's."""
    return str(kept.get_frozen_credentials().access_key)


def due(kept: KeptCredentials) -> bool:
    """Told anew each time, which mypy can't know of an attribute."""
    return kept.due


def test_a_call_asks_nobody_until_the_very_end(issuer: Issuer, kept: KeptCredentials) -> None:
    assert key(kept) == "AKIA1"
    issuer.wait(LIFE_S - 1)
    issuer.away = True
    assert (key(kept), issuer.issued) == ("AKIA1", 1)


def test_they_are_due_a_quarter_of_an_hour_before_their_end_and_then_renewed_once(
    issuer: Issuer, kept: KeptCredentials
) -> None:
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
def test_old_ones_serve_until_they_end_while_none_can_be_had(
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


def test_new_ones_that_have_ended_already_fail_the_call_alone(issuer: Issuer) -> None:
    """botocore raises a RuntimeError for them: the clock is ahead, or ECS's or EKS's agent is behind."""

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
def test_those_of_an_instances_new_role_are_taken_within_minutes(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, role: str | None, then: str
) -> None:
    """Those of a deleted role have hours left, and are refused. An assumed role is another matter."""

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


def test_credentials_without_an_end_do_not_end_soon() -> None:
    kept = KeptCredentials(lambda: Credentials("AKIA", "hush"))
    assert key(kept) == "AKIA"
    assert not due(kept)


def test_no_secret_is_shown(issuer: Issuer, kept: KeptCredentials) -> None:
    key(kept)
    assert "hush" not in repr(kept)
