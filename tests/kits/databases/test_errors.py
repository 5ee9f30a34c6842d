"""Tests of the classification of database errors that a real server cannot easily be made to produce."""

import io
import random
import struct

import pytest

from agent.core.enums import Health
from recovery_kits.mariadb import errors as mariadb_errors
from recovery_kits.postgresql import errors as postgresql_errors
from recovery_kits.postgresql import login

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("output", "health"),
    [
        ("ERROR 2013 (HY000): Lost connection to server at 'handshake'", None),
        ("ERROR 2059 (HY000): Authentication plugin 'x' cannot be loaded", Health.UNKNOWN),
        ("ERROR 1135 (HY000): Can't create a new thread (errno 11)", Health.UNKNOWN),
        ("ERROR 1114 (HY000) at line 1: The table 't' is full", Health.UNKNOWN),
        ("ERROR 1030 (HY000) at line 1: Got error 28 from storage engine", Health.UNKNOWN),
        ("ERROR 3 (HY000) at line 1: Error writing file 'x' (OS errno 28 - No space left)", Health.UNKNOWN),
        ("ERROR 1030 (HY000) at line 1: Got error 5 from storage engine", Health.FAILED),
        (
            "--------------\nSELECT 1\n--------------\n\nERROR 1712 (HY000) at line 1: Index corrupted",
            Health.FAILED,
        ),
    ],
)
def test_mariadb_error_implies_health(output: str, health: Health | None) -> None:
    check = mariadb_errors.classify("MariaDB", "mysql", output)
    assert (check and check.health) is health
    assert check is None or check.output.endswith(output.splitlines()[-1])


@pytest.mark.parametrize(
    ("output", "health"),
    [
        ("ERROR:  53100: ファイルを拡張できませんでした", Health.UNKNOWN),
        ("NOTICE:  00000: x\nERROR:  XX001: invalid page in block 0", Health.FAILED),
        ("FATAL:  57P01: terminating connection due to administrator command", None),
    ],
)
def test_postgresql_error_implies_health_in_any_language(output: str, health: Health | None) -> None:
    check = postgresql_errors.classify(postgresql_errors.query_sqlstate(output), output)
    assert (check and check.health) is health


def test_failed_fork_of_postmaster_counts_as_overload() -> None:
    response = io.BytesIO(b"Ecould not fork new process for connection: Cannot allocate memory\n\0")
    assert login.read_sqlstate(response.read) == login.FORK_FAILED


def encode(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack("!I", len(body) + 4) + body


@pytest.mark.parametrize("seed", range(5))
def test_login_response_yields_its_sqlstate_and_damage_raises_nothing(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(200):
        sqlstate = f"{rng.randrange(100_000):05}"
        fields = [b"SFATAL", b"C" + sqlstate.encode(), b"M" + rng.randbytes(20).replace(b"\0", b"C")]
        rng.shuffle(fields)
        notices = encode(b"N", rng.randbytes(rng.randrange(50))) * rng.randrange(3)
        response = encode(b"R", bytes(4)) + notices + encode(b"E", b"\0".join(fields) + b"\0\0")
        assert login.read_sqlstate(io.BytesIO(response).read) == sqlstate
        damaged = response[: rng.randrange(len(response))] + rng.randbytes(rng.randrange(20))
        assert len(login.read_sqlstate(io.BytesIO(damaged).read)) < len(response) + 20
