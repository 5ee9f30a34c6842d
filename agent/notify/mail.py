"""A notification destination that sends email through an SMTP server."""

import base64
import logging
import re
import smtplib
import socket
from email.message import EmailMessage
from email.utils import localtime

from agent.config.schema.notify import SmtpParameters
from agent.notify.connection import (
    AbortableConnection,
    describe_connection_error,
    run_with_connection,
    tls_context,
)
from agent.notify.contract import NotSentError
from agent.notify.message import NoticeMessage, one_line
from agent.notify.secretfile import read_secret
from agent.system.blocking import BlockingRunner

MAX_REPLY_LENGTH = 200  # the maximum length of a server reply in an error or log message
_QUALIFIED_NAME = re.compile(r"(?!localhost\.)([a-z0-9-]+\.)+[a-z][a-z0-9-]*", re.ASCII | re.IGNORECASE)

_log = logging.getLogger(__name__)


class SmtpDestination:
    """A notification destination that sends email to fixed recipients through one SMTP server."""

    def __init__(self, parameters: SmtpParameters) -> None:
        self._parameters = parameters
        self._server_address = f"{parameters.host}:{parameters.port_used}"
        self._timeout_s = parameters.limit_ms / 1_000
        self._threads = BlockingRunner("the server", timeout_s=self._timeout_s, max_pending=1)

    async def warm_up(self) -> None:
        """Do nothing, because SMTP delivery has nothing to preload."""

    async def send(self, message: NoticeMessage) -> None:
        """Send a message as an email. Raise NotSentError unless the server accepts it for at least one
        recipient.

        If the server rejects only some recipients, log them.
        """
        mail = _build_email(message, self._parameters)
        try:
            refused = await run_with_connection(
                self._threads, self._timeout_s, lambda connection: self._submit(connection, mail)
            )
        except OSError as error:  # smtplib's exceptions are subclasses of OSError.
            raise NotSentError(f"{self._server_address}: {_describe_error(error)}", _hint(error)) from None
        for address, (code, reply) in refused.items():
            _log.warning(
                "the mail server %s rejected the recipient %s: %d %s",
                self._server_address,
                address,
                code,
                _format_reply(reply),
            )

    def _submit(self, connection: AbortableConnection, mail: EmailMessage) -> dict[str, tuple[int, bytes]]:
        """Submit `mail` to the SMTP server, and return the recipients that it rejected while accepting
        others.

        This method blocks and runs in a worker thread.
        """
        parameters = self._parameters
        password = read_secret(parameters.password_file) if parameters.password_file else ""
        server = _SmtpClient(connection, parameters)
        try:
            if parameters.tls == "starttls":
                server.starttls(context=tls_context(parameters.ca_file))
            if parameters.user is not None:
                server.authenticate(parameters.user, password)
            refused = server.send_message(mail, parameters.sender, parameters.to)
            server.putcmd("quit")  # The server has accepted the mail, so its reply to QUIT does not matter.
            return refused
        finally:
            server.close()


class _SmtpClient(smtplib.SMTP):
    def __init__(self, connection: AbortableConnection, parameters: SmtpParameters) -> None:
        self._connection, self._parameters = connection, parameters
        # Pass the local host name, because smtplib would otherwise block on a DNS lookup to find it.
        name = socket.gethostname()
        super().__init__(parameters.host, parameters.port_used, local_hostname=name)
        if not _QUALIFIED_NAME.fullmatch(name):
            # A client without a fully qualified name greets with its address (RFC 5321, section 4.1.4).
            assert self.sock is not None
            address = self.sock.getsockname()[0].partition("%")[0]
            self.local_hostname = f"[IPv6:{address}]" if ":" in address else f"[{address}]"

    def authenticate(self, user: str, password: str) -> None:
        """Log in, also with credentials that are not ASCII, which smtplib cannot encode (RFC 4616)."""
        if (user + password).isascii():
            self.login(user, password)
            return
        self.ehlo_or_helo_if_needed()
        offered = self.esmtp_features.get("auth", "").upper().split()
        if "PLAIN" in offered:
            mechanism, responses = "PLAIN", [f"\0{user}\0{password}"]
        elif "LOGIN" in offered:
            mechanism, responses = "LOGIN", [user, password]
        else:
            raise smtplib.SMTPException(
                "the server offers neither AUTH PLAIN nor AUTH LOGIN, which a user name or password needs "
                "that is not ASCII"
            )
        code, reply = self.docmd("AUTH", mechanism)
        for response in responses:
            if code == 334:
                code, reply = self.docmd(base64.b64encode(response.encode()).decode())
        if code != 235:
            raise smtplib.SMTPAuthenticationError(code, reply)

    def connect(self, host: str = "", port: int = 0, source_address: object = None) -> tuple[int, bytes]:  # noqa: ARG002
        context = tls_context(self._parameters.ca_file) if self._parameters.tls == "tls" else None
        self._host = host  # `starttls` verifies this name, which newer versions of smtplib set only here.
        self.sock = self._connection.open(host, port, context)
        return self.getreply()


def _build_email(message: NoticeMessage, parameters: SmtpParameters) -> EmailMessage:
    mail = EmailMessage()
    mail["Subject"] = message.mail_subject
    mail["From"] = parameters.sender
    mail["To"] = ", ".join(parameters.to)
    mail["Date"] = localtime()
    mail["Message-ID"] = f"<{message.deduplication_id}@kagemusha.invalid>"
    mail["Auto-Submitted"] = "auto-generated"  # Suppresses out-of-office replies (RFC 3834).
    mail.set_content(message.body, cte="quoted-printable")
    return mail


def _describe_error(error: OSError) -> str:
    match error:
        case smtplib.SMTPRecipientsRefused():
            code, reply = next(iter(error.recipients.values()))
            return f"the server rejected all recipients: {code} {_format_reply(reply)}"
        case smtplib.SMTPAuthenticationError():
            # Omit the server's reply, because it may echo the credentials.
            return f"the server rejected the login with code {error.smtp_code}"
        case smtplib.SMTPResponseException():
            return f"{error.smtp_code} {_format_reply(error.smtp_error)}"
        case smtplib.SMTPException():
            return one_line(str(error), MAX_REPLY_LENGTH)
    return describe_connection_error(error)


def _hint(error: OSError) -> str:
    match error:
        case smtplib.SMTPAuthenticationError():
            return "correct `user` or the first line of `password_file`"
        case smtplib.SMTPSenderRefused():
            return "correct `sender`"
        case smtplib.SMTPRecipientsRefused():
            return "correct the addresses in `to`"
        case smtplib.SMTPNotSupportedError():
            return (
                "correct `tls` and `port`, because the server does not support the requested SMTP extension"
            )
    return ""


def _format_reply(reply: bytes | str) -> str:
    return one_line(reply.decode(errors="replace") if isinstance(reply, bytes) else reply, MAX_REPLY_LENGTH)
