"""Tests of the validation, storage and selection of certificates, without HAProxy."""

import random
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from recovery_kits.haproxy.certificates.pem import InvalidCertificateError, parse_certificate
from recovery_kits.haproxy.certificates.selection import select_certificates
from recovery_kits.haproxy.certificates.store import CertificateSet, CertificateStore
from tests.kits.haproxy.certificate_files import NOW, make_pem

CERTIFICATE, KEY = make_pem("shop.test")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return a directory with one good certificate, which a store has already seen."""
    (source := tmp_path / "tls").mkdir()
    (source / "shop.pem").write_bytes(CERTIFICATE + KEY)
    assert after_restart(source).problems == ()
    return source


def after_restart(source: Path) -> CertificateSet:
    return CertificateStore(source, source.parent / "stored").refresh(NOW)


def served(certificates: CertificateSet) -> set[bytes]:
    return {entry.certificate.pem for entry in certificates.entries}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "is empty"),
        (KEY, "contains no certificate"),
        (CERTIFICATE, "contains no private key"),
        (KEY + CERTIFICATE + CERTIFICATE[:200], "is truncated"),
        (CERTIFICATE + make_pem("shop.test")[1], "does not match"),
        (CERTIFICATE + KEY.replace(b"PRIVATE", b"ENCRYPTED PRIVATE"), "passphrase"),
        (b"".join(make_pem("shop.test", days=(-9, -1))), "expired on"),
        (b"".join(make_pem("shop.test", days=(1, 9))), "is not valid before"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_renewal_leaves_last_good_certificate_in_use(source: Path, content: bytes, reason: str) -> None:
    (source / "shop.pem").write_bytes(content)
    result = after_restart(source)
    assert served(result) == {CERTIFICATE + KEY}
    ((event, finding),) = result.problems
    assert event == "certificate-rejected"
    assert reason in finding.problem


def test_bad_file_does_not_block_renewal_of_another(source: Path) -> None:
    (source / "blog.pem").touch()
    (source / "shop.pem").write_bytes(renewed := b"".join(make_pem("shop.test")))
    assert served(after_restart(source)) == {renewed}


def test_deleted_certificate_is_dropped_unless_it_is_the_last(source: Path) -> None:
    (source / "blog.pem").write_bytes(blog := b"".join(make_pem("blog.test")))
    (source / "shop.pem").unlink()
    assert served(after_restart(source)) == {blog}
    (source / "blog.pem").unlink()
    source.rmdir()
    result = after_restart(source)
    assert served(result) == {blog}
    assert "there is no usable certificate" in result.problems[0][1].problem


def test_stored_keys_are_readable_only_by_their_owner(source: Path) -> None:
    stored = source.parent / "stored"
    assert [path.stat().st_mode & 0o777 for path in (stored, *stored.iterdir())] == [0o700, 0o600]


def test_unwritable_store_does_not_prevent_serving(source: Path) -> None:
    result = CertificateStore(source, source / "shop.pem" / "stored").refresh(NOW)
    assert served(result) == {CERTIFICATE + KEY}
    assert "cannot store" in result.problems[0][1].problem


@pytest.mark.parametrize("suffix", [".ocsp", ".sctl"])
def test_extra_file_that_would_stop_haproxy_is_rejected(source: Path, suffix: str) -> None:
    (source / f"shop.pem{suffix}").touch()
    result = after_restart(source)
    assert result.entries[0].certificate.extras == ()
    assert f"has an {suffix} file" in result.problems[0][1].problem


def test_separate_key_and_extra_files_are_loaded(source: Path) -> None:
    (source / "shop.pem.issuer").write_bytes(CERTIFICATE)
    for name, content in {
        "shop.pem": CERTIFICATE,
        "shop.pem.key": KEY,
        "shop.pem.ocsp": b"1",
        ".x": b"",
    }.items():
        (source / name).write_bytes(content)
    for path in (source, source / "shop.pem"):
        result = CertificateStore(path, source.parent / "other").inspect(NOW)
        assert (served(result), result.problems) == ({CERTIFICATE + KEY}, ())
        assert result.entries[0].certificate.extras == ((".issuer", CERTIFICATE), (".ocsp", b"1"))
    assert not (source.parent / "other").exists()


def test_change_takes_effect_once_files_are_stable(source: Path) -> None:
    store = CertificateStore(source, source.parent / "stored")
    before = store.refresh(NOW)
    (source / "shop.pem").write_bytes(renewed := b"".join(make_pem("shop.test")))
    assert store.refresh(NOW) == before
    assert served(store.refresh(NOW)) == {renewed}


def test_expiry_warning_begins_three_weeks_ahead(source: Path) -> None:
    store = CertificateStore(source, source.parent / "stored")
    assert store.refresh(NOW + timedelta(days=67)).problems == ()
    ((event, finding),) = store.refresh(NOW + timedelta(days=69)).problems
    assert event == "certificate-expiring"
    assert finding.problem.startswith("the certificate shop.pem for shop.test expires on ")


def test_valid_certificate_that_expires_last_is_selected_for_each_name() -> None:
    files = {
        "a-expired": make_pem("www.shop.test", "old.test", days=(-9, -1)),
        "b-older": make_pem("shop.test", days=(-9, 5)),
        "c-newer": make_pem("shop.test", "*.shop.test"),
        "d-future": make_pem("shop.test", days=(1, 400)),
    }
    entries = select_certificates(
        [parse_certificate(name, b"".join(pem)) for name, pem in files.items()], NOW
    )
    assert [(entry.certificate.file_name, entry.filters) for entry in entries] == [
        ("c-newer", ("default.invalid",)),
        ("a-expired", ("old.test",)),
        ("c-newer", ("shop.test", "*.shop.test")),
    ]


@pytest.mark.filterwarnings("ignore::UserWarning")  # The library warns about some damaged fields.
def test_damaged_file_is_rejected_or_yields_a_safe_payload() -> None:
    generator, accepted = random.Random(1), 0
    for _ in range(200):
        content = bytearray(CERTIFICATE + KEY)
        position = generator.randrange(len(content))
        content[position : position + generator.randrange(2)] = generator.choice(
            [b"", b"\n\n", b"A", b"\xff"]
        )
        with suppress(InvalidCertificateError):
            assert b"\n\n" not in parse_certificate("shop.pem", bytes(content)).pem
            accepted += 1
    assert 0 < accepted < 200
