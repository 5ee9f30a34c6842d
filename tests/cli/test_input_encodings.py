"""Tests that secrets are read alike however they were saved, and that undecodable arguments are reported."""

import io
import json
import os
import ssl
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.api.transport.passwords import verify_password
from agent.cli.main import main
from agent.comm import keys
from agent.notify.connection import tls_context
from agent.notify.contract import NotSentError
from agent.notify.secretfile import MAX_SECRET_BYTES, read_secret
from agent.provision.exchange.join import prompt_for_invitation
from agent.provision.exchange.join_protocol import Invitation
from agent.system.files.pem import openssl_path
from agent.terminal.output import confirm_by_typing
from recovery_kits.haproxy.certificates.pem import read_certificate
from tests.notify.servers import make_certificate

Save = Callable[[str], bytes]
SHIFT_JIS = os.fsdecode("保守".encode("shift_jis"))


@pytest.fixture(params=["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def save(request: pytest.FixtureRequest) -> Save:
    """Return a function that encodes text as a Windows program does."""
    return lambda text: text.replace("\n", "\r\n").encode(request.param)


def pipe_to_stdin(monkeypatch: pytest.MonkeyPatch, content: bytes) -> None:
    stream = io.TextIOWrapper(io.BufferedReader(io.BytesIO(content)), encoding="utf-8", newline="\n")
    monkeypatch.setattr("sys.stdin", stream)


def write_secret(path: Path, content: bytes) -> Path:
    path.write_bytes(content)
    path.chmod(0o600)
    return path


def test_piped_password_is_hashed_without_mark_or_line_ending(
    save: Save, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pipe_to_stdin(monkeypatch, save("correct horse 電池\n"))
    assert main(["console", "passwd"]) == 0
    assert verify_password("correct horse 電池", tomllib.loads(capsys.readouterr().out)["password"])


def test_undecodable_password_is_rejected(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pipe_to_stdin(monkeypatch, "correct horse 電池\n".encode("shift_jis"))
    assert main(["console", "passwd"]) == 1
    assert "not UTF-8" in capsys.readouterr().err


def test_piped_invitation_and_confirmation_are_read(save: Save, monkeypatch: pytest.MonkeyPatch) -> None:
    invitation = Invitation(7_000)
    pipe_to_stdin(monkeypatch, save(f"{invitation}\nyes\n"))
    assert prompt_for_invitation() == invitation
    assert confirm_by_typing("yes", "")


def test_key_file_gives_same_keys(save: Save, tmp_path: Path) -> None:
    expected = [bytes(range(32)), bytes(range(32, 64))]
    path = write_secret(tmp_path / "key", save("".join(f"{key.hex()}\n" for key in expected)))
    assert keys._read(path) == expected


def test_secret_file_gives_same_secret_and_is_limited_in_bytes(save: Save, tmp_path: Path) -> None:
    longest = "s" + "あ" * (MAX_SECRET_BYTES // 3)
    assert read_secret(write_secret(tmp_path / "secret", save(f"{longest}\n"))) == longest
    with pytest.raises(NotSentError, match="4096 bytes"):
        read_secret(write_secret(tmp_path / "secret", save(f"{longest}s\n")))


def test_pem_files_give_same_certificate(save: Save, tmp_path: Path) -> None:
    certificate, key = make_certificate(tmp_path, "localhost", "127.0.0.1")
    (site := tmp_path / "site").write_bytes(certificate.read_bytes() + key.read_bytes())
    expected, authorities = read_certificate(site), tls_context(certificate).cert_store_stats()
    site.write_bytes(save(certificate.read_text()) + save(key.read_text()))
    assert read_certificate(site) == expected
    for file in (certificate, key):
        file.write_bytes(save(file.read_text()))
    assert tls_context(certificate).cert_store_stats() == authorities
    with openssl_path(certificate) as chain_path, openssl_path(key) as key_path:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(chain_path, key_path)


@pytest.mark.parametrize(
    "argv",
    [
        ["maintenance", "on", "b", "--why", SHIFT_JIS],
        ["status", SHIFT_JIS],
        ["kit", "show", SHIFT_JIS],
    ],
    ids=lambda argv: argv[0],
)
def test_undecodable_argument_is_reported(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(argv) == 2
    assert "\\x95" in capsys.readouterr().err


def test_file_with_undecodable_name_is_usable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["keygen", str(tmp_path / SHIFT_JIS), "--json"]) == 0
    assert str(tmp_path / SHIFT_JIS) in json.loads(capsys.readouterr().out).values()
    assert len(keys._read(tmp_path / SHIFT_JIS)) == 1


def test_undecodable_file_name_is_not_sent_to_agent(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / SHIFT_JIS).write_bytes(
        (Path(__file__).parents[1] / "released/files/alone.toml").read_bytes()
    )
    assert main(["config", "apply", str(file), "--socket", str(tmp_path / "socket")]) == 2
    assert "is not valid UTF-8" in capsys.readouterr().err
