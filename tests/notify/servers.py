"""Threaded SMTP, HTTP and raw TCP servers on loopback for notification tests, and self-signed certificates
for them.
"""

import base64
import datetime
import email
import email.policy
import ipaddress
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from email.message import EmailMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


def make_certificate(
    directory: Path, name: str, address: str, *, issuer: tuple[Path, Path] | None = None
) -> tuple[Path, Path]:
    """Create a certificate for one IP address or host name, and return the paths of the certificate and its
    key. Without an `issuer`, it is self-signed.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    issuer_name = x509.load_pem_x509_certificate(issuer[0].read_bytes()).subject if issuer else subject
    issuer_key: Any = serialization.load_pem_private_key(issuer[1].read_bytes(), None) if issuer else key
    now = datetime.datetime.now(datetime.UTC)
    alternative = (
        x509.DNSName(address) if address.endswith(".test") else x509.IPAddress(ipaddress.ip_address(address))
    )
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer_name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + datetime.timedelta(hours=1))
        .add_extension(x509.SubjectAlternativeName([alternative]), False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), True)
        .sign(issuer_key, hashes.SHA256())
    )
    paths = directory / f"{name}.pem", directory / f"{name}.key"
    paths[0].write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    paths[1].write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return paths


def server_context(certificate: tuple[Path, Path]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate)
    return context


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    block_on_close = False

    def __init__(self, handle: Callable[[socket.socket], None]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._handle = handle

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError):  # The client may disconnect at any time.
            self._handle(request)


@contextmanager
def serving(server: socketserver.TCPServer) -> Iterator[int]:
    """Run `server` in a thread for the duration of the `with` block, and yield its port."""
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True)
    thread.start()
    try:
        yield int(server.server_address[1])
    finally:
        server.shutdown()
        server.server_close()
        thread.join(10)


@dataclass
class Post:
    """A POST request that the test web server received."""

    path: str
    headers: dict[str, str]
    body: bytes


@dataclass
class WebServerState:
    """The state of a test web server: the status that it responds with, and the requests that it has
    received.
    """

    status: int = 200
    port: int = 0
    posts: list[Post] = field(default_factory=list)


@contextmanager
def web_server(
    context: ssl.SSLContext | None = None, *, receive: Callable[[bytes], int] | None = None
) -> Iterator[WebServerState]:
    """Run a web server. If `receive` is given, it gets each body and returns the status."""
    web = WebServerState()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            # Read this first, because a test may change it as soon as it sees the request.
            status = receive(body) if receive else web.status
            web.posts.append(Post(self.path, dict(self.headers), body))
            self.send_response(status)
            self.send_header("Content-Length", "2")
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            with suppress(OSError):
                self.wfile.write(b"ok")

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        block_on_close = False

        def finish_request(self, request: Any, client_address: Any) -> None:
            with suppress(OSError):
                if context is None:
                    super().finish_request(request, client_address)
                    return
                with context.wrap_socket(request, server_side=True) as tls_socket:
                    super().finish_request(tls_socket, client_address)

    with serving(Server(("127.0.0.1", 0), Handler)) as port:
        web.port = port
        yield web


@contextmanager
def raw_tcp_server(handler: Callable[[socket.socket], None]) -> Iterator[int]:
    """Run a raw TCP server that passes each connection to `handler`, and yield its port."""
    with serving(_Server(handler)) as port:
        yield port


@dataclass
class SmtpServerState:
    """The settings of a test SMTP server, and a record of what it has received."""

    tls: str = "none"  # "none" | "starttls" | "tls"
    login: tuple[str, str] | None = None
    mechanisms: str = "PLAIN"
    # Reply overrides by command prefix, or for "greeting" and "taken" (the reply to the message body). An
    # empty reply closes the connection.
    replies: dict[str, str] = field(default_factory=dict)
    port: int = 0
    mails: list[EmailMessage] = field(default_factory=list)
    envelopes: list[tuple[str, tuple[str, ...]]] = field(default_factory=list)
    logins: list[str] = field(default_factory=list)
    plaintext_commands: list[str] = field(default_factory=list)  # The commands received without TLS.


@contextmanager
def mail_server(state: SmtpServerState, certificate: tuple[Path, Path]) -> Iterator[SmtpServerState]:
    context = server_context(certificate)

    def handle(connection: socket.socket) -> None:
        if state.tls == "tls":
            connection = context.wrap_socket(connection, server_side=True)
        with closing(_SmtpSession(state, connection, context)) as dialogue:
            dialogue.run()

    with serving(_Server(handle)) as port:
        state.port = port
        yield state


class _SmtpSession:
    """The server side of one SMTP session (RFC 5321), limited to the commands that the agent's client
    uses.
    """

    def __init__(self, state: SmtpServerState, connection: socket.socket, context: ssl.SSLContext) -> None:
        self._state, self._connection, self._context = state, connection, context
        self._file = connection.makefile("rb")
        self._encrypted = state.tls == "tls"
        self._sender, self._to = "", list[str]()

    def close(self) -> None:
        self._file.close()
        self._connection.close()

    def run(self) -> None:
        self._reply(self._state.replies.get("greeting", "220 here"))
        while line := self._file.readline().decode().strip():
            if not self._encrypted:
                self._state.plaintext_commands.append(line)
            command = line.split()[0].upper()
            reply = next(
                (
                    override
                    for prefix, override in self._state.replies.items()
                    if line.upper().startswith(prefix)
                ),
                None,
            )
            if reply is not None:
                self._reply(reply)
            elif command == "QUIT":
                return
            else:
                getattr(self, f"_{command.lower()}")(line)

    def _reply(self, text: str) -> None:
        if not text:
            raise ConnectionAbortedError
        self._connection.sendall(text.encode() + b"\r\n")

    def _ehlo(self, _line: str) -> None:
        offers = ["here"]
        if self._state.tls == "starttls" and not self._encrypted:
            offers.append("STARTTLS")
        if self._state.login:
            offers.append(f"AUTH {self._state.mechanisms}")
        for offer in offers[:-1]:
            self._reply(f"250-{offer}")
        self._reply(f"250 {offers[-1]}")

    def _helo(self, _line: str) -> None:
        self._reply("500 what?")

    def _starttls(self, _line: str) -> None:
        self._reply("220 go on")
        self._file.close()
        self._connection = self._context.wrap_socket(self._connection, server_side=True)
        self._file, self._encrypted = self._connection.makefile("rb"), True

    def _auth(self, line: str) -> None:
        _, mechanism, *initial = line.split()
        if mechanism == "LOGIN":
            user, password = self._challenge("VXNlcm5hbWU6"), self._challenge("UGFzc3dvcmQ6")
        else:
            response = base64.b64decode(initial[0]).decode() if initial else self._challenge("")
            _, user, password = response.split("\0")
        self._state.logins.append(user)
        self._reply("235 yes" if (user, password) == self._state.login else f"535 not {password}")

    def _challenge(self, prompt: str) -> str:
        self._reply(f"334 {prompt}")
        return base64.b64decode(self._file.readline()).decode()

    def _mail(self, line: str) -> None:
        self._sender, self._to = line, []
        self._reply("250 yes")

    def _rcpt(self, line: str) -> None:
        self._to.append(line[line.index("<") + 1 : line.index(">")])
        self._reply("250 yes")

    def _data(self, _line: str) -> None:
        self._reply("354 go on")
        lines = []
        while (line := self._file.readline()) != b".\r\n":
            if not line:
                return
            lines.append(line[1:] if line.startswith(b".") else line)
        mail = email.message_from_bytes(b"".join(lines), policy=email.policy.default)
        assert isinstance(mail, EmailMessage)
        self._state.mails.append(mail)
        self._state.envelopes.append((self._sender, tuple(self._to)))
        self._reply(self._state.replies.get("taken", "250 taken"))

    def _rset(self, _line: str) -> None:
        self._reply("250 yes")
