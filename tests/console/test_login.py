"""Over the network a console speaks TLS alone, and lets in whom the configuration names."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

from agent.api.transport.responses import HttpError
from agent.console import login
from agent.console.login import MOST_FAILURES, Credentials, LoginLimiter
from tests.console.conftest import GUEST, PASSWORD, Node, Secured
from tests.console.windows import opened

pytestmark = pytest.mark.slow


def test_a_name_and_a_password_let_one_in_as_what_the_configuration_says(secured: Secured) -> None:
    move = "/v1/hierarchies/groupware/in-service"
    assert secured.ask("/v1/session", {"user": "m.sato", "password": "guessed"})[0] == 401
    _, guest = secured.ask("/v1/session", {"user": "m.sato", "password": PASSWORD})
    _, operator = secured.ask("/v1/session", {"user": "k.mori", "password": PASSWORD})
    assert (guest["role"], operator["role"]) == ("guest", "operator")
    assert secured.ask(move, {"node": "db-02"}, guest["token"])[0] == 403
    assert not secured.agent.commands
    assert secured.ask(move, {"node": "db-02"}, operator["token"])[0] == 200
    assert len(secured.agent.commands) == 1

    apply, text = "/v1/config/apply", {"text": "x", "dry_run": True}
    _, administrator = secured.ask("/v1/session", {"user": "a.abe", "password": PASSWORD})
    assert secured.ask(apply, text, operator["token"])[0] == 403
    assert secured.ask(apply, text, administrator["token"])[0] == 200

    secured.users = [GUEST]  # a new configuration
    until = time.monotonic() + 20
    while secured.ask(move, {"node": "db-02"}, operator["token"])[0] != 401:
        assert time.monotonic() < until, "who is gone from the configuration is out"


def test_after_some_failures_an_address_waits_whichever_names_it_tries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def tries() -> list[int]:
        keeper, found = LoginLimiter(), list[int]()
        guesses = [
            keeper.admit(Credentials(user=f"u{n}", password="x"), [GUEST], "10.0.0.9")
            for n in range(2 * MOST_FAILURES)
        ]
        for each in await asyncio.gather(*guesses, return_exceptions=True):
            assert isinstance(each, HttpError)
            found.append(each.status)
        right = Credentials(user=GUEST.name, password=PASSWORD)
        assert await keeper.admit(right, [GUEST], "10.0.0.8") == GUEST
        monkeypatch.setattr(login, "WITHIN_S", 0.0)
        assert await keeper.admit(right, [GUEST], "10.0.0.9") == GUEST
        return found

    assert sorted(asyncio.run(tries())) == [401] * MOST_FAILURES + [429] * MOST_FAILURES


def test_over_the_network_one_signs_in_by_name_and_password(secured: Secured, browser: Any) -> None:
    page = opened(browser, secured.url, ignore_https_errors=True)
    page.get_by_label("User").fill("m.sato")
    page.get_by_label("Password").fill("guessed")
    page.get_by_role("button", name="Sign in").click()
    page.get_by_text("no user has this name and password").wait_for()
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_text("m.sato, guest").wait_for()
    page.close()


def test_who_isnt_signed_in_is_told_how(node: Node, browser: Any) -> None:
    page = opened(browser, node.url)
    page.get_by_text("kage console").wait_for()
    page.close()
