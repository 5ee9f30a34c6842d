"""The three views that users have of a cluster: a client, `kage status` and a webhook."""

import json
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.machines.reference import CLIENTS, VIRTUAL_ADDRESS
from tests.soak.deployment import ADDRESSES, PORT, SERVICE, WEBHOOK
from tests.soak.history import History, Notice, Read, Sighting, Status, Write
from tests.soak.hosts import Hosts

CONNECT_SHARE = 0.3  # A short timeout for connecting shows the end of an outage promptly.


class Client:
    """A client of the application. Its callers must be in the VPC's network namespace."""

    def __init__(self, history: History, timeout_s: float) -> None:
        self._history, self._timeout_s, self._numbers = history, timeout_s, count()
        self.served_at = 0.0
        self.is_served = False

    def write(self) -> None:
        """Try to store the next number."""
        start, number = self._history.now(), next(self._numbers)
        words = self._request("POST", VIRTUAL_ADDRESS, f"/{number}")
        self._history.add(Write(start, self._history.now(), number, words[0] if words else ""))
        self.is_served, self.served_at = bool(words), start if words else self.served_at

    def read(self) -> bool:
        """Try to read all numbers, and return whether that has worked."""
        start = self._history.now()
        if words := self._request("GET", VIRTUAL_ADDRESS, "/numbers"):
            self._history.add(Read(start, self._history.now(), frozenset(map(int, words[2:]))))
        return bool(words)

    def identify(self, node: str) -> str:
        """Return the ID of the process that responds at a node's own address, or "" if none does."""
        start = self._history.now()
        words = self._request("GET", ADDRESSES[node], "/instance")
        return self._history.add(Sighting(start, self._history.now(), *words)).instance if words else ""

    def _request(self, method: str, address: str, path: str) -> list[str]:
        connection = HTTPConnection(address, PORT, CONNECT_SHARE * self._timeout_s, (CLIENTS[0], 0))
        try:
            with closing(connection):
                connection.request(method, path)
                connection.sock.settimeout(self._timeout_s)
                with connection.getresponse() as response:
                    return response.read().decode().split() if response.status == 200 else []
        except OSError, HTTPException:
            return []


def read_status(hosts: Hosts, history: History, node: str) -> Status:
    """Run `kage status` on a node, and record the result."""
    start, (_, output) = history.now(), hosts.run(node, "kage status --json")
    try:
        report = json.loads(output)
        (service,), health = report["hierarchies"], report["health"]
    except ValueError, KeyError:
        return history.add(
            Status(start, history.now(), node, "no service", summary=output.partition("\n")[0])
        )
    verdict, owner, problems = service["verdict"], service["owner"] or "", health["problems"]
    messages = [verdict.get("headline") or verdict, *verdict["why"], *problems]
    advice = [*verdict["advice"], *(problem.get("advice") or problem for problem in problems)]
    commands = {(item.get("node") or node, item["command"]) for item in advice if item["command"]}
    status = Status(
        start,
        history.now(),
        node,
        health["state"],
        owner,
        has_standby=any(view["eligible"] for name, view in service["nodes"].items() if name != owner),
        in_maintenance=service["maintenance"] is not None,
        is_stopped=service["held"],
        summary="; ".join(" ".join(map(str, [item["id"], *item["values"].values()])) for item in messages),
        advice=tuple(sorted(commands)),
    )
    return history.add(status)


class Webhook(ThreadingHTTPServer):
    """An HTTPS server that records notifications. Its creator must be in the VPC's network namespace."""

    timeout = 0.5

    def __init__(self, history: History) -> None:
        super().__init__(WEBHOOK, _NoticeHandler)
        self.history, context = history, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        command = (
            "openssl req -x509 -newkey ed25519 -nodes -keyout key -out certificate -subj /CN=pager -addext"
        )
        with TemporaryDirectory() as folder:
            argv = [*command.split(), f"subjectAltName=IP:{WEBHOOK[0]}"]
            subprocess.run(argv, cwd=folder, check=True, capture_output=True, timeout=60)
            context.load_cert_chain(Path(folder, "certificate"), Path(folder, "key"))
            self.certificate = Path(folder, "certificate").read_text()
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def server_bind(self) -> None:
        """Bind the socket without looking up a host name."""
        self.socket.bind(WEBHOOK)


class _NoticeHandler(BaseHTTPRequestHandler):
    server: Webhook
    timeout = 30

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        history, incident = self.server.history, message.get("incident_id") or ""
        notice = Notice(
            *history.instant(),
            f"{message['node']}: {message['text']}",
            is_outage="/outage/" in incident if incident else message["hierarchy"] == SERVICE,
            incident=incident,
            is_resolved=message.get("incident_state") == "resolved",
            is_flapping="stays open" in message["text"],
        )
        history.add(notice)
        self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")
