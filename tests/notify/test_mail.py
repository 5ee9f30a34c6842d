"""Tests of the SMTP destination against a loopback server: TLS, authentication, rejections and timeouts.

A mail counts as sent once the server has accepted it, even if the rest of the session fails.
"""

import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agent.config.schema.notify import SmtpParameters
from agent.notify.contract import NotSentError
from agent.notify.mail import SmtpDestination
from tests.notify.messages import make_message
from tests.notify.servers import SmtpServerState, mail_server, raw_tcp_server
from tests.support.messages import shows
from tests.support.waiting import on_loop

TO = ("ops@example.com", "boss@example.com")


def smtp_destination(server: SmtpServerState, **more: Any) -> SmtpDestination:
    settings = {"host": "127.0.0.1", "port": server.port, "sender": "kage@example.com", "to": TO, **more}
    return SmtpDestination(SmtpParameters(**{"tls": server.tls, **settings}))


async def send_error(destination: SmtpDestination) -> str:
    with pytest.raises(NotSentError) as caught:
        await destination.send(make_message())
    return str(caught.value)


@on_loop
async def test_mail_is_sent_once_with_expected_headers_and_body(certificate: tuple[Path, Path]) -> None:
    with mail_server(SmtpServerState(), certificate) as office:
        await smtp_destination(office).send(make_message("日本語\r\nBcc: nobody@example.com"))
    (got,) = office.mails
    assert got["Subject"] == "[shop] ALARM db-01: resource-failed garoon/ip-vip"
    assert (got["From"], got["To"]) == ("kage@example.com", "ops@example.com, boss@example.com")
    assert got["Auto-Submitted"] == "auto-generated"
    assert got["Message-ID"] == "<7.20261118T110640250Z.db-01.shop@kagemusha.invalid>"
    assert got["Bcc"] is None
    assert "\n日本語  Bcc: nobody@example.com\r\n" in got.get_content()
    assert shows(got.get_content(), "message-left")
    ((sender, to),) = office.envelopes
    assert "<kage@example.com>" in sender
    assert to == TO


@on_loop
async def test_message_id_differs_for_reused_notice_id_but_not_for_retry(
    certificate: tuple[Path, Path],
) -> None:
    """Mailboxes discard duplicate Message-IDs, but notice IDs can repeat.

    All test notifications share one ID, and a recreated notice log starts at 1 again.
    """
    with mail_server(SmtpServerState(), certificate) as office:
        for time in ("2026-11-22T15:23:45.000Z", "2026-11-22T15:23:46.000Z", "2026-11-22T15:23:46.000Z"):
            await smtp_destination(office).send(replace(make_message(), time=time))
    first, second, again = (each["Message-ID"] for each in office.mails)
    assert first != second == again


@pytest.mark.parametrize("tls", ["starttls", "tls"])
@on_loop
async def test_smtp_password_is_sent_only_over_tls(
    tls: str, certificate: tuple[Path, Path], secret_file: Path
) -> None:
    office = SmtpServerState(tls=tls, login=("kage", "swordfish"))
    with mail_server(office, certificate):
        await smtp_destination(office, user="kage", password_file=secret_file, ca_file=certificate[0]).send(
            make_message()
        )
    assert office.logins == ["kage"]
    assert len(office.mails) == 1
    assert [line.split()[0] for line in office.plaintext_commands] == (
        ["ehlo", "STARTTLS"] if tls == "starttls" else []
    )


@pytest.mark.parametrize("tls", ["starttls", "tls"])
@on_loop
async def test_untrusted_smtp_server_receives_no_mail(tls: str, certificate: tuple[Path, Path]) -> None:
    with mail_server(SmtpServerState(tls=tls), certificate) as office:
        assert "certificate is not trusted: self-signed" in await send_error(smtp_destination(office))
    assert not office.mails


@on_loop
async def test_smtp_server_without_starttls_receives_no_mail(certificate: tuple[Path, Path]) -> None:
    with mail_server(SmtpServerState(), certificate) as office:
        why = await send_error(smtp_destination(office, tls="starttls"))
    assert "correct `tls` and `port`" in why
    assert not office.mails


@on_loop
async def test_failed_login_is_reported_without_password(
    certificate: tuple[Path, Path], secret_file: Path
) -> None:
    with mail_server(SmtpServerState(tls="tls", login=("kage", "another")), certificate) as office:
        why = await send_error(
            smtp_destination(office, user="kage", password_file=secret_file, ca_file=certificate[0])
        )
    assert (
        "the server rejected the login with code 535 (correct `user` or the first line of `password_file`)"
        in why
    )
    assert "swordfish" not in why


@pytest.mark.parametrize(
    ("at", "reply", "words"),
    [
        ("greeting", "554 go away", "554 go away"),
        ("MAIL", "550 not you", "550 not you (correct `sender`)"),
        (
            "RCPT",
            "550 \x1b[31mno such user",
            "the server rejected all recipients: 550  [31mno such user (correct the addresses in `to`)",
        ),
        ("DATA", "451 later", "451 later"),
        ("taken", "452 disk full", "452 disk full"),
        ("taken", "", "Connection unexpectedly closed"),
        ("MAIL", "", "Connection unexpectedly closed"),
        ("EHLO", "hello?", "500 what?"),
    ],
)
@on_loop
async def test_rejection_at_each_smtp_stage_is_reported(
    at: str, reply: str, words: str, certificate: tuple[Path, Path]
) -> None:
    office = SmtpServerState(replies={at: reply})
    with mail_server(office, certificate):
        assert words in await send_error(smtp_destination(office))
        office.replies.clear()
        await smtp_destination(office).send(make_message())


@on_loop
async def test_rejected_recipient_does_not_block_other_recipients(
    certificate: tuple[Path, Path], caplog: pytest.LogCaptureFixture
) -> None:
    with mail_server(SmtpServerState(replies={"RCPT TO:<BOSS": "550 gone"}), certificate) as office:
        await smtp_destination(office).send(make_message())
    assert [to for _, to in office.envelopes] == [("ops@example.com",)]
    assert "rejected the recipient boss@example.com: 550 gone" in caplog.text


@on_loop
async def test_send_succeeds_although_quit_hangs(certificate: tuple[Path, Path]) -> None:
    with mail_server(SmtpServerState(replies={"QUIT": "250-"}), certificate) as office:
        await smtp_destination(office, limit_ms=5_000).send(make_message())
    assert len(office.mails) == 1


@on_loop
async def test_send_to_unresponsive_smtp_server_times_out() -> None:
    def silence(connection: socket.socket) -> None:
        while connection.recv(4_096):
            pass

    with raw_tcp_server(silence) as port:
        office = SmtpServerState(port=port)
        assert "127.0.0.1" in await send_error(smtp_destination(office, limit_ms=200))


@pytest.mark.parametrize("mechanisms", ["PLAIN", "XOAUTH2 LOGIN"])
@pytest.mark.parametrize(("user", "password"), [("kage", "pässwörd鍵"), ("影武者", "swordfish")])
@on_loop
async def test_credentials_that_are_not_ascii_are_sent_as_utf8(
    certificate: tuple[Path, Path], tmp_path: Path, mechanisms: str, user: str, password: str
) -> None:
    path = tmp_path / "password"
    path.write_bytes(password.encode())
    path.chmod(0o400)
    office = SmtpServerState(tls="starttls", login=(user, password), mechanisms=mechanisms)
    with mail_server(office, certificate):
        destination = smtp_destination(office, user=user, password_file=path, ca_file=certificate[0])
        await destination.send(make_message())
        office.login = (user, "another")
        assert "rejected the login with code 535" in await send_error(destination)
        office.mechanisms = "CRAM-MD5"
        assert "neither AUTH PLAIN nor AUTH LOGIN" in await send_error(destination)
    assert len(office.mails) == 1


@pytest.mark.parametrize(
    ("name", "greeting"),
    [
        ("db-01.example.com", "db-01.example.com"),
        *((name, "[127.0.0.1]") for name in ("db-01", "localhost.localdomain", "10.0.3.4", "影.example.com")),
    ],
)
@on_loop
async def test_greeting_has_qualified_name_or_address(
    certificate: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch, name: str, greeting: str
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    with mail_server(SmtpServerState(), certificate) as office:
        await smtp_destination(office).send(make_message())
    assert office.plaintext_commands[0] == f"ehlo {greeting}"


@on_loop
async def test_host_with_empty_label_is_reported() -> None:
    assert "the host name is invalid" in await send_error(smtp_destination(SmtpServerState(), host="a..test"))
