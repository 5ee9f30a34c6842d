"""Seeded property tests of the parsers for typed values."""

import re
from ipaddress import IPv4Address, IPv6Address
from random import Random

import pytest

from agent.config.toml import typed
from agent.config.toml.durations import DAY_MS, describe_duration, normalize_duration, parse_duration
from agent.config.toml.exports import EXPORT_LINE, normalize_export_option
from agent.config.toml.spelling import InvalidValueError, fold, trim
from tests.config.typing_habits import pad, retype

SEEDS = range(5)
# Each parser, and a generator of a valid text with its value.
PARSERS = {
    typed.parse_port: lambda random: (str(port := random.randint(1, 65_535)), port),
    typed.parse_duration_ms: lambda random: (f"{(days := random.randrange(400))}d5s", days * DAY_MS + 5_000),
    typed.parse_backup_interval: lambda random: (f"{(days := random.randint(1, 31))}d", days * DAY_MS),
    typed.parse_rate: lambda random: (f"{(count := random.randrange(999))}.5 KiB/s", count * 1_024 + 512),
    typed.parse_address: lambda random: (str(ip := IPv6Address(0xFD << 120 | random.getrandbits(64))), ip),
    typed.parse_virtual_address: lambda random: (
        str(ip := IPv4Address(10 << 24 | random.getrandbits(24))),
        ip,
    ),
    typed.parse_endpoint: lambda _: ("[fd00::1]:443", typed.host_port.HostPort("fd00::1", 443)),
    typed.parse_name: lambda random: (name := f"app-{random.randrange(99)}", name),
    typed.parse_region: lambda random: (name := f"us-east-{random.randint(1, 9)}", name),
    typed.parse_vpc: lambda random: (name := f"vpc-{random.getrandbits(32):08x}", name),
    typed.parse_recipient: lambda _: ("ops@example.com", "ops@example.com"),
}
PIECES = (*"019.:/-=(), \n\0\x1b%[]d²①٣\ud800設", "ms", "10.0.0.1", "::", "9" * 5_000, "/srv", "rw", "fsid=")


@pytest.mark.parametrize("seed", SEEDS)
def test_pasted_and_full_width_text_has_the_value_of_plain_text(seed):
    random = Random(seed)
    for parse, generate in [*PARSERS.items()] * 20:
        text, value = generate(random)
        assert parse(text) == parse(retype(random, text)) == value


@pytest.mark.parametrize("seed", SEEDS)
def test_arbitrary_text_is_parsed_or_refused_with_a_short_printable_error(seed):
    random = Random(seed)
    refusals = []
    for _ in range(200):
        text = "".join(random.choices(PIECES, k=random.randrange(6)))
        assert fold(fold(text)) == fold(text)
        assert trim(text) in text
        for parse in (*PARSERS, typed.parse_path, normalize_export_option, EXPORT_LINE.check):
            try:
                parse(text)
            except InvalidValueError as error:
                refusals.append(str(error))
    assert refusals
    assert all(len(refusal) < 300 and refusal.replace("\n", "").isprintable() for refusal in refusals)


@pytest.mark.parametrize("text", ["²", "①", "٣", "1_0", "+1", "-1", "1 0", "1.0", ""])
def test_only_decimal_digits_are_a_number(text):
    with pytest.raises(InvalidValueError, match="from 1 to 65535"):
        typed.parse_port(text)


@pytest.mark.parametrize(
    "parse",
    [
        *(parse for parse in PARSERS if parse not in {typed.parse_port, typed.parse_name}),
        typed.parse_path,
        normalize_export_option,
    ],
)
def test_examples_in_an_error_are_valid(parse):
    with pytest.raises(InvalidValueError) as raised:
        parse("?")
    for example in re.split(r", | or ", raised.value.reason.split("such as ")[1]):
        parse(example)


@pytest.mark.parametrize("seed", SEEDS)
def test_examples_of_a_duration_are_within_any_bounds(seed):
    random = Random(seed)
    for _ in range(100):
        low, high = sorted(random.randrange(10 ** random.randint(1, 9)) for _ in range(2))
        with pytest.raises(InvalidValueError) as raised:
            typed.parse_duration_ms("soon", low, high)
        examples = raised.value.reason.split("such as ")[1].split(" or ")
        assert all(low <= parse_duration(example) <= high for example in examples)


@pytest.mark.parametrize("seed", SEEDS)
def test_portable_duration_has_the_same_value_and_a_single_original_unit(seed):
    random = Random(seed)
    for _ in range(100):
        units = [unit for unit in ("d", "h", "m", "s") if random.random() < 0.5] or ["d"]
        text = " ".join(f"{random.randrange(10)}{random.choice(['', '.5', '.25'])}{unit}" for unit in units)
        ms = parse_duration(text)
        assert re.fullmatch(r"[0-9]{1,9}(ms|s|min|h)", normalize_duration(text))
        assert parse_duration(normalize_duration(text)) == parse_duration(describe_duration(ms)) == ms


def test_path_is_trimmed_but_keeps_its_characters():
    path = "/srv/資料\u3000\uff12\uff10/a b"
    assert typed.parse_path(pad(Random(0), f"/{path}/.")) == path


def test_url_is_folded_up_to_its_path():
    typed_url = " http\uff1a\uff0f\uff0f\uff1a\uff18\uff10\uff0fa\uff11?b=\uff12\u3000"
    assert typed.normalize_url(typed_url) == "http://:80/a\uff11?b=\uff12"


@pytest.mark.parametrize("own", ["ap-northeast-1", "ap-northeast-3"])
def test_copies_to_the_own_region_are_refused_with_a_valid_example(own):
    with pytest.raises(InvalidValueError, match="the cluster itself") as raised:
        typed.parse_copy_region(f" {own}", own)
    assert typed.parse_copy_region(raised.value.reason.split()[-1], own) != own


@pytest.mark.parametrize(
    "option",
    [
        *("no_root_squash", "mp", "mountpoint=/mnt", "anonuid=-2", "fsid=root", "fsid=0x1f", "xprtsec=tls"),
        *("fsid=0a3407de-014b-458b-b5c1-848e92a327a3", "sec=krb5p:sys", "refer=/a@10.0.0.1"),
    ],
)
def test_export_option_of_exportfs_is_accepted(option):
    assert normalize_export_option(f"/srv = 10.0.0.0/8({option}), ::1(ro)") == (
        f"/srv=10.0.0.0/8(rw,{option}),::1(ro)"
    )


@pytest.mark.parametrize("option", ["RW", "noatime", "rw=1", "anonuid", "anonuid=bob", "fsid=x", "sec=krb"])
def test_export_option_that_exportfs_rejects_is_refused(option):
    with pytest.raises(InvalidValueError, match=f'invalid export option "{option}"'):
        normalize_export_option(f"/srv=10.0.0.0/8({option})")
