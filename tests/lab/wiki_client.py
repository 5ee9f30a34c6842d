"""A client of MediaWiki's API, which runs curl on a lab machine and keeps one session."""

import json
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

BALANCER_ADDRESS = "10.1.0.20"
API = f"http://{BALANCER_ADDRESS}/mediawiki/api.php"


class WikiClient:
    """A signed-in user, who remembers every upload that the wiki has acknowledged."""

    def __init__(self, run: Callable[..., str], cookies: Path) -> None:
        """Create the client. `run` executes a command on the client's machine, and returns its output."""
        self._run = run
        self._cookies = cookies
        self.uploads = dict[str, str]()  # The contents by file name.

    def sign_in(self, user: str, password: str) -> None:
        token = self._fetch_token("login")
        response = self._call(action="login", lgname=user, lgpassword=password, lgtoken=token)
        assert response["login"]["result"] == "Success", response

    def upload(self) -> None:
        """Upload a new file. The session must still be valid."""
        name = f"Attachment{len(self.uploads)}.txt"
        content = secrets.token_hex(20_000)
        attachment = ("--form", f"file={content};filename={name}")
        token = self._fetch_token("csrf")
        response = self._call(*attachment, action="upload", filename=name, token=token, **{"assert": "user"})
        assert response["upload"]["result"] == "Success", response
        self.uploads[name] = content

    def download_all(self) -> dict[str, str]:
        """Return the content of each file that the database lists."""
        files = self._call(action="query", list="allimages")["query"]["allimages"]
        return {file["name"]: self._curl(file["url"]) for file in files}

    def _fetch_token(self, kind: str) -> str:
        return self._call(action="query", meta="tokens", type=kind)["query"]["tokens"][f"{kind}token"]

    def _call(self, *options: str, **fields: str) -> dict[str, Any]:
        form = [word for item in fields.items() for word in ("--form-string", "=".join(item))]
        response = json.loads(self._curl(f"{API}?format=json", *form, *options))
        assert "error" not in response, response
        return response

    def _curl(self, *arguments: str) -> str:
        session = ("--cookie", str(self._cookies), "--cookie-jar", str(self._cookies))
        return self._run("curl", "--silent", "--show-error", "--fail", "--noproxy", "*", *session, *arguments)
