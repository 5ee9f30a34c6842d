"""Tests for the redaction of secrets from the texts in a support bundle."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.cli.show.redaction import MIN_SECRET_LENGTH, make_redactor

KEY = "0123456789abcdef" * 4


@pytest.mark.parametrize(
    "text",
    [
        'password = "SECRET"',
        "password = 'SECRET'",
        'smtp_password="SECRET and more"',
        'db_passwords = [\n  "SECRET",\n  "SECRET2"]',
        'token = """\nfirst SECRET\nsecond SECRET"""',
        '{"api-key": "SECRET\\"SECRET"}',
        '{"text": "{\\"token\\": \\"SECRET SECRET\\"}"}',
        "AWS_SECRET_ACCESS_KEY=SECRET",
        'command = ["/bin/tell", "--password", "SECRET"]',
        "tell --auth-token SECRET --verbose",
        "tell --password='SECRET SECRET'",
        "GET https://operator:SECRET@example.com/path",
        "GET https://example.com/path?sig=SECRET&x=SECRET",
        "Authorization: Bearer SECRETSECRET",
        f"the key is {KEY}",
        "AKIAIOSFODNN7EXAMPLE",
        "-----BEGIN RSA PRIVATE KEY-----\nSECRET\n-----END RSA PRIVATE KEY-----",
        "-----BEGIN PRIVATE KEY-----\nSECRET, cut off",
    ],
)
def test_text_matching_secret_pattern_is_redacted(text: str) -> None:
    hidden = make_redactor([])(text)
    assert "(hidden)" in hidden
    for secret in ("SECRET", KEY, "AKIA"):
        assert secret not in hidden.replace("AWS_SECRET_ACCESS_KEY", "")


@pytest.mark.parametrize(
    "text",
    [
        'password_file = "/etc/kagemusha/mail"',
        'key_file = "/etc/kagemusha/cluster.key"',
        'name = "secretary"',
        '{"token": null}',
        "see https://example.com/page, and mail to root@example.com",
        "db-01 was silent on every comm path for 2000 ms",
    ],
)
def test_text_without_secret_is_unchanged(text: str) -> None:
    assert make_redactor([])(text) == text


def test_secrets_from_config_and_secret_files_are_redacted_everywhere(
    tmp_path: Path,
) -> None:
    (tmp_path / "mail").write_text("from-a-file\nand a comment\n")
    (tmp_path / "switch").write_text("of-a-switch\n")
    hide = make_redactor(
        [
            f"""
            [notify.mail]
            password_file = "{tmp_path}/mail"
            [notify.chat]
            url = "https://hooks.example.com/services/T0001/B0002"
            [fencing.level.one.db-01]
            secrets = ["passwd={tmp_path}/switch", "token={tmp_path}/missing"]
            [hierarchy.app.resource.db]
            admin_password = 'a "quoted" one'
            pin_token = 12345
            """
        ]
    )
    said = (
        "login from-a-file failed; of-a-switch refused; POST /services/T0001/B0002; "
        'a "quoted" one; 12345 but 123456'
    )
    hidden = hide(said)
    assert hidden == "login (hidden) failed; (hidden) refused; POST (hidden); (hidden); (hidden) but 123456"


secrets = st.text(
    st.characters(codec="utf-8", exclude_categories=("Cc", "Cs")), min_size=MIN_SECRET_LENGTH, max_size=30
).filter(lambda text: text not in "a (hidden) text")


@given(secrets)
def test_known_secret_is_redacted_in_every_encoding_and_json_stays_valid(secret: str) -> None:
    hide = make_redactor([f"password = {json.dumps(secret, ensure_ascii=False)}"])
    report = json.dumps({"text": f"it was /{secret}/", "inner": json.dumps({"password": secret, "at": 5})})
    read = json.loads(hide(report))
    assert secret not in read["text"]
    assert json.loads(read["inner"]) == {"password": "(hidden)", "at": 5}
    assert quote(secret, safe="") not in hide(f"/?{quote(secret, safe='')}/")


@given(st.dictionaries(st.sampled_from(["password", "token", "name", "secrets"]), secrets, min_size=1))
def test_redacted_toml_stays_valid(table: dict[str, str]) -> None:
    text = "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in table.items())
    assert tomllib.loads(make_redactor([text])(text)).keys() == table.keys()
