"""Tests which observed and named files follow, and which changes can work only on the owner."""

import asyncio
import subprocess
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agent.api.requests.files import Change
from agent.api.requests.follow import Proof
from agent.readiness.comparison.history import Verdict
from agent.readiness.comparison.scope import Scope
from agent.readiness.comparison.versions import Side, Version, find_change
from agent.readiness.follow import bindings, coverage, plan, settings, staging
from agent.readiness.follow.coverage import Reader, Sources
from agent.readiness.follow.methods import GET_FILE, GET_LISTING
from tests.readiness.follow import test_follow, test_follow_owner
from tests.readiness.follow.test_follow_coverage import KEY, create
from tests.readiness.follow.test_follow_standby import NEW, OLD, node  # noqa: F401 (a fixture)
from tests.support.waiting import on_loop

OWNER = "192.0.2.1"
STANDBY = "192.0.2.2"
MOVING = "192.0.2.10"
BRIDGE = "172.17.0.1"  # Both nodes have this address.
OWNER_V6 = "2001:db8::1"


@pytest.fixture
def etc(tmp_path, monkeypatch):
    monkeypatch.setattr(coverage, "ETC", tmp_path / "etc")
    return tmp_path / "etc"


def survey(observed, scope=Scope(), readers=()):  # noqa: B008 (the scope is frozen)
    declared = [entry for reader in readers for entry in reader.entries]
    return coverage.survey(Sources(readers, [], declared, [], observed, observed), scope)


@pytest.mark.parametrize(
    ("name", "text", "mode", "follows"),
    [
        ("etc/shop/users", "", 0o644, True),
        ("etc/shop/config.inc.php", "<?php", 0o640, True),
        ("etc/shop/site.key", KEY, 0o600, True),
        ("etc/shop/store.p12", "\0", 0o600, True),
        ("opt/shop/shop.yaml", "", 0o644, True),
        ("srv/site.pem", KEY, 0o600, True),
        ("etc/shop/hook.py", "", 0o644, False),
        ("etc/shop/hook", "", 0o755, False),
        ("etc/shop/hook", "#!/bin/sh", 0o644, False),
        ("etc/shop/hook", f"#!/bin/sh\n{KEY}", 0o755, False),
        ("etc/shop/state", "SQLite format 3\0", 0o644, False),
        ("etc/shop/large", "x" * 300_000, 0o644, False),
        ("etc/shop/ssl-cert-snakeoil.key", KEY, 0o600, False),
        ("opt/shop/main", "import os", 0o644, False),
        ("opt/shop/state.json", "{}", 0o644, False),
        ("root/.ssh/id_rsa", KEY, 0o600, False),
        ("lib/kagemusha/kits/mirror/key.pem", KEY, 0o600, False),
    ],
    ids=lambda value: str(value)[:30],
)
def test_observed_file_is_offered_only_if_it_is_a_setting_or_a_credential(etc, name, text, mode, follows):
    file = create(etc.parent / name, text)
    file.chmod(mode)
    found = survey([file])
    assert (list(found.offered), found.covered) == ([str(file)] * follows, set())
    assert found.needed >= set(found.offered)


@pytest.mark.parametrize(
    ("path", "is_secret", "is_excluded"),
    [
        ("/etc/shop/shop.conf", False, False),
        ("/etc/ssl/private/shop.key", True, False),
        ("/etc/ssl/openssl.cnf", False, True),
        ("/etc/ssh/ssh_host_rsa_key", True, True),
        ("/etc/wireguard/wg0.key", True, True),
        ("/etc/krb5.keytab", True, True),
        ("/etc/pki/ca-trust/source/anchors/own.pem", True, True),
        ("/etc/sudoers.d/shop", False, True),
        ("/etc/shadow", False, True),
        ("/usr/share/shop/default.conf", False, True),
    ],
)
def test_files_of_the_host_are_no_settings(path, is_secret, is_excluded):
    assert settings._is_excluded(Path(path), Scope(), Path("/etc"), is_secret=is_secret) is is_excluded


def test_accepted_and_replicated_files_and_links_to_excluded_ones_are_not_offered(etc):
    for name in ("shop/main", "shop/node", "shop/data/table", ".ssh/id_rsa"):
        create(etc / name, KEY)
    (etc / "shop/key").symlink_to(etc / ".ssh/id_rsa")
    (etc / "shop/keys").symlink_to(etc / ".ssh")
    scope = Scope([etc / "shop/node"], moving=[etc / "shop/data"])
    assert list(survey([etc / "shop/**", etc / "shop/keys/id_rsa"], scope).offered) == [f"{etc}/shop/main"]


def test_named_files_are_offered_and_only_a_links_target_or_a_file_of_a_directory_may_be_new(etc):
    main = create(etc / "shop/main", f"include {etc}/users\nkey {etc}/live/key\n# {etc}/unused")
    create(etc / "users", f"groups {etc}/groups")
    for name in ("groups", "unused", "live/other", "archive/key2", "sites/first"):
        create(etc / name)
    (etc / "live/key").symlink_to("../archive/key2")
    offered = survey([main, etc / "sites/**"]).offered
    assert {path.removeprefix(f"{etc}/"): may_be_new for path, may_be_new in offered.items()} == {
        "shop/main": False,
        "users": False,
        "groups": False,
        "live/key": False,
        "archive/key2": True,
        "sites/first": True,
    }


@pytest.mark.parametrize(
    "line", ["key = <FILE", "maps = regexp:FILE", "store=file://FILE", "<users>FILE</users>", "files: [FILE]"]
)
def test_file_that_is_named_behind_punctuation_counts(etc, line):
    named = str(create(etc / "other/named"))
    main = create(etc / "shop/main", f"{line.replace('FILE', named)}\nurl http://host:80{etc}/other/page")
    found = coverage.survey(Sources([], [main], [], [], [], []), Scope())
    assert list(found.offered) == list(found.mentions[str(main)]) == [named]


def test_included_backup_follows_and_so_does_its_removal(etc):
    create(etc / "shop/main", "include on/*;")
    backup = create(etc / "shop/on/site.bak")
    for name in ("on/site", "main.bak"):
        create(etc / "shop" / name)
    found = coverage.survey(Sources([], [etc / "shop/**"], [], [], [], []), Scope())
    assert [path for path in found.covered if path.endswith(".bak")] == [str(backup)]
    backup.unlink()
    assert found.select_deleted([str(backup)], Scope()) == [str(backup)]


@pytest.mark.parametrize(
    ("author", "mode", "user", "text", "is_selected"),
    [
        (0, 0o644, 0, "", True),
        (0, 0o644, 4_001, KEY, True),
        (4_001, 0o644, 4_001, KEY, True),
        (0, 0o644, 4_001, "", False),
        (0, 0o664, 0, KEY, False),
        (4_001, 0o644, 0, KEY, False),
        (4_001, 0o644, 4_002, KEY, False),
    ],
)
def test_named_file_is_selected_by_the_owners_of_both_files(tmp_path, author, mode, user, text, is_selected):
    class OwnedPath(type(tmp_path)):
        def stat(self, **_options):
            return SimpleNamespace(st_uid=author if self.name == "main" else user, st_mode=mode)

    named = OwnedPath(create(tmp_path / "named", text))
    assert settings.may_select(OwnedPath(tmp_path / "main"), named) is is_selected


@pytest.mark.parametrize(
    ("name", "units"),
    [
        ("shop/shop_server.conf", {"shop-server"}),
        ("shop/common.conf", {"shop-server", "shop-agent"}),
        ("shop/site.key", {"shop-server", "shop-agent", "web"}),
        ("other/web-only", {"web"}),
        ("other/main", {"shop-server", "shop-agent", "web", "db"}),
    ],
)
def test_offered_file_is_proved_by_the_units_that_are_named_like_it_or_name_it(etc, name, units):
    site = create(etc / "web/site", f"key {etc}/shop/site.key\nusers {etc}/other/web-only")
    readers = [
        Reader(unit, f"{unit}.service", (), is_daemon=True) for unit in ("shop-server", "shop-agent", "db")
    ]
    readers.append(Reader("web", "web.service", (site,), is_daemon=True))
    found = survey([create(etc / name)], readers=readers)
    if name == "other/main":  # The test's files all lie in one top directory, which the site names.
        found.mentions[str(site)] = ()
    assert {reader.tag for reader in found.readers_of(str(etc / name))} == units


@on_loop
async def test_owner_offers_and_serves_uses(tmp_path):
    owner = test_follow_owner.Owner(tmp_path)
    owner.uses = [tmp_path / "extra.conf", tmp_path / "gone.conf"]
    owner.readiness.history.versions.return_value = dict.fromkeys(
        owner.paths("gone.conf", "other"), Version()
    )
    listing = await owner.call(GET_LISTING)
    assert sorted(listing.offered or ()) == owner.paths("extra.conf", "gone.conf")
    assert listing.needed == owner.paths("extra.conf", "gone.conf")
    assert (await owner.call(GET_FILE, listing.token, "extra.conf")).content


@pytest.mark.parametrize(
    ("is_agreed", "standby", "may_be_new", "result"),
    [
        (True, Side("old", Version("old", is_agreed=True)), False, "copies"),
        (True, Side("mine", Version("old", is_agreed=True)), False, "conflicts"),
        (False, Side("old", Version("old", {"a": 1})), False, "copies"),
        (False, Side("mine", Version("mine")), True, None),
        (False, Side(), True, "copies"),
        (False, Side(), False, "uncovered"),
    ],
    ids=["agreed", "conflict", "copied before", "each node's own", "new in a directory", "newly named"],
)
def test_offered_file_is_copied_only_after_an_agreement(is_agreed, standby, may_be_new, result):
    owner = Side("new", Version("new", {"a": 2}, is_agreed))
    change = find_change(owner, standby)
    covered = plan.select_agreed({"/file": may_be_new}, {"/file": Verdict(change, owner, standby)})
    chosen = plan.choose({"/file": change}, covered, ["/file"])
    assert [name for name, paths in chosen._asdict().items() if paths] == ([result] if result else [])


@pytest.mark.parametrize(("mode", "files"), [(0o644, NEW), (0o755, OLD)])
@on_loop
async def test_offered_file_replaces_a_setting_but_no_program(node, etc, mode, files):  # noqa: F811
    (etc / "site").chmod(mode)
    paths = node.paths(*NEW)
    node.listing = replace(node.listing, covered=[], needed=paths, offered=dict.fromkeys(paths, False))
    await node.poll()
    assert node.files() == files


@pytest.mark.parametrize(
    ("added", "is_listening", "word"),
    [
        (f"proxy_bind {OWNER};", False, OWNER),
        (f"url = http://{OWNER}:80/", False, OWNER),
        ("bind [2001:DB8:0::1]:80", False, OWNER_V6),
        (f"peers {OWNER} {BRIDGE} {MOVING}", False, OWNER),
        (f"listen {OWNER}\ndeny {STANDBY}", True, OWNER),
        ("proxy_pass http://Billing.internal:9000;", False, "billing.internal"),
        ("DBHost=ledger", False, "ledger"),
        (f"first {OWNER}\nsecond {STANDBY}", False, None),
        (f"host {OWNER}/32\nhost {STANDBY}/32", True, None),
        (f"bind 127.0.0.1 127.0.1.1 ::1 0.0.0.0 localhost {MOVING} {BRIDGE}", False, None),
        (f"backend 192.0.2.11 # {OWNER} ledger", False, None),
        ("backend shared.internal in.dns.example remark", False, None),
        ("log /var/log/ledger $ledger ledger.example", False, None),
        ("timeout 5", False, None),
    ],
)
@on_loop
async def test_change_is_held_only_if_it_adds_what_only_the_owner_has(
    node,  # noqa: F811
    monkeypatch,
    added,
    is_listening,
    word,
):
    def become(addresses, hosts):
        monkeypatch.setattr(bindings, "is_local", lambda address: str(address) in addresses)
        monkeypatch.setattr(bindings, "HOSTS", create(node.etc.parent / "hosts", hosts))

    old = f"allow {OWNER} billing.internal\n"
    create(node.etc / "main", old)
    file = create(node.owners_etc / "main", f"{old}{added}\n")
    for spec in node.specs:
        spec.resources[0].touches = [SimpleNamespace(name=f"route to {MOVING}/32 in rtb-1")]
    shared = "10.0.0.1 shared.internal\n"
    owners_hosts = f"{shared}127.0.0.1 localhost\r\n10.0.0.2\tbilling.internal Ledger # remark"
    become([OWNER, OWNER_V6, MOVING, BRIDGE, "127.0.0.1", "::1"], owners_hosts)
    words = bindings.find_own_words([str(file)], bindings.list_managed(node.specs), Scope())
    node.proof = Proof(own_words=words, addresses=[OWNER] * is_listening)
    become([STANDBY, BRIDGE], shared)
    await node.poll()
    assert (node.files()["site"], bool(node.held)) == (("old", True) if word else ("new", False))
    assert f"newly names {word}," in node.reason or not word


@pytest.mark.parametrize("seed", range(10))
def test_address_is_found_in_any_spelling_and_noise_yields_only_addresses(seed):
    random = Random(seed)
    first = IPv4Address(random.randrange(1 << 24, 100 << 24))
    second = IPv6Address(random.getrandbits(128) | 1)
    noise = "".join(random.choices("019af:. []/\n٣", k=2_000))
    counts = bindings.count_addresses(f"{noise} {first}:80,[{second.exploded.upper()}]:80 {second}.")
    assert (counts[str(first)], counts[str(second)]) == (1, 2)
    assert all(set(bindings.count_addresses(address)) <= {address} for address in counts)


def test_command_restores_each_untried_set_in_turn_and_never_after_an_edit(tmp_path):
    (home := tmp_path / "it's $HOME").mkdir()
    standby = test_follow.Standby(home)
    journal = standby.journal
    standby.etc.chmod(0o751)
    assert journal.find_untried() is None
    asyncio.run(standby.install())
    main = str(standby.etc / "main.conf")
    standby.sources = {main: staging.disk.read_content(create(home / "next", "newer"), Scope())}
    asyncio.run(standby.install())
    Path(main).write_text("mine")
    assert journal.find_untried() is None
    Path(main).write_text("newer")
    for files in (test_follow.NEW, test_follow.OLD):
        subprocess.run(["sh", "-c", staging.describe_restore(journal.find_untried())], check=True)
        assert standby.files() == files
    assert (journal.find_untried(), standby.etc.stat().st_mode & 0o777) == (None, 0o751)


@on_loop
async def test_offered_change_is_held_as_a_conflict(node, etc, monkeypatch):  # noqa: F811
    agreed = Side("old", Version("old", is_agreed=True))
    verdicts = {path: Verdict(Change.CONFLICT, agreed, agreed) for path in node.paths("main")}

    async def compare(*_arguments):
        return verdicts

    monkeypatch.setattr(node.readiness.history, "compare", compare)
    node.listing = replace(
        node.listing, covered=[], needed=list(verdicts), offered=dict.fromkeys(verdicts, True)
    )
    await node.poll()
    assert (node.files(), f"{etc}/main is not an earlier one" in node.reason) == (OLD, True)
