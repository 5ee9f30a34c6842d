"""A Python package index on the loopback interface that serves dummy wheels and records the downloads."""

import hashlib
import threading
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distribution
from pathlib import Path
from types import TracebackType
from typing import Self


def wheel(
    folder: Path, name: str, version: str, *, needs: tuple[str, ...] = (), source: str = "", tag: str = "any"
) -> Path:
    """Build a wheel that contains one module with the text `source`, and return its path."""
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in needs]
    return pack(
        folder, name, version, {f"{name}.py": source.encode()}, "\n".join(metadata), f"py3-none-{tag}"
    )


def pack(folder: Path, name: str, version: str, files: Mapping[str, bytes], metadata: str, tag: str) -> Path:
    """Build a wheel from `files`, and return its path."""
    info = f"{name}-{version}.dist-info"
    about = f"Wheel-Version: 1.0\nGenerator: tests\nRoot-Is-Purelib: true\nTag: {tag}\n"
    everything = {**files, f"{info}/METADATA": metadata.encode() + b"\n", f"{info}/WHEEL": about.encode()}
    record = "".join(f"{path},,\n" for path in [*everything, f"{info}/RECORD"])
    path = folder / f"{name}-{version}-{tag}.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for inside, content in {**everything, f"{info}/RECORD": record.encode()}.items():
            member = zipfile.ZipInfo(inside)
            member.external_attr = 0o100755 << 16  # A regular file with mode 755.
            archive.writestr(member, content)
    return path


def installed_uv(folder: Path) -> Path:
    """Repackage the uv that is installed in this environment as a wheel, and return its path."""
    uv = distribution("uv")
    assert uv.files is not None
    files = {"uv/__init__.py": b""}
    files |= {
        f"uv-{uv.version}.data/scripts/{file.name}": file.locate().read_bytes()
        for file in uv.files
        if file.parent.name == "bin"
    }
    return pack(
        folder,
        "uv",
        uv.version,
        files,
        f"Metadata-Version: 2.1\nName: uv\nVersion: {uv.version}",
        "py3-none-any",
    )


def pinned(*wheels: Path) -> str:
    """Return the text of a lock file that pins `wheels` by version and hash."""
    return "".join(
        f"{name}=={version} --hash=sha256:{_hash(path)}\n"
        for path in wheels
        for name, version, *_ in [path.name.split("-")]
    )


@cache
def _hash(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


class Index:
    """An HTTP server for the wheels in `folder`, which stops when its `with` block ends.

    `fetched` holds the names of the downloaded wheels. While `hangs_up` is set, the server closes each
    connection without a response.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self.fetched, self.hangs_up = folder, set[str](), False
        index = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                index.respond(self)

            def handle(self) -> None:
                with suppress(ConnectionError):  # The installer may have been killed.
                    super().handle()

            def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 (inherited name)
                """Suppress the request log."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}/simple"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.05,))
        self._thread.start()

    def respond(self, request: BaseHTTPRequestHandler) -> None:
        """Respond with a project's index page or with a wheel."""
        if self.hangs_up:
            request.close_connection = True
            return
        name = request.path.strip("/").rpartition("/")[2]
        kind, content = "text/html", b""
        if name.endswith(".whl"):
            self.fetched.add(name)
            kind, content = "application/octet-stream", (self.folder / name).read_bytes()
        elif found := sorted(self.folder.glob(f"{name}-*.whl")):
            links = "".join(
                f'<a href="/{path.name}#sha256={_hash(path)}">{path.name}</a>\n' for path in found
            )
            content = f"<!DOCTYPE html><html><body>{links}</body></html>".encode()
        request.send_response(200 if content else 404)
        request.send_header("Content-Type", kind)
        request.send_header("Content-Length", str(len(content)))
        request.end_headers()
        request.wfile.write(content)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
