"""Tests that the settings of nginx and PostgreSQL follow from the owner to the standby under systemd."""

import json
from collections.abc import Iterator

import pytest

from tests.machines.machine import wait_until
from tests.support.capabilities import SYSTEMD, program, require
from tests.systemd.test_config_files import ready
from tests.systemd.test_guarded_units import DATA, DATABASE, QUERY, VERSION, SharedDiskCluster, shell
from tests.systemd.unit_cluster import CLUSTER_TABLES, Cluster

WITHIN_S = 60.0
CONFIG = f"""{CLUSTER_TABLES}
[hierarchy.shop]
nodes = ["db-01", "db-02"]
compare = ["/etc/nginx/**", "/etc/letsencrypt/live/shop/**"]
uses = ["/etc/login/password"]
follow = true

[hierarchy.shop.resource.data]
kit = "filesystem"
device = "/mnt/disk/db"
mount_point = "{DATA}"
type = "none"
options = "bind"

[hierarchy.shop.resource.db]
kit = "postgresql"
depends_on = ["data"]
data = "{DATA}"
unit = "{DATABASE}"
check_interval = "1s"

[hierarchy.shop.resource.web]
kit = "systemd"
depends_on = ["db"]
unit = "nginx.service"
guard = true
check_interval = "1s"
health-check = {{ check = "http", port = 8080, interval = "1s" }}
"""
SITE = "/etc/nginx/conf.d/shop.conf"
SETTINGS = f"/etc/postgresql/{VERSION}/main/postgresql.conf"
LIVE = "/etc/letsencrypt/live/shop"
FILES = {
    SITE: f"""server {{
    listen 8080;
    listen 8443 ssl;
    ssl_certificate {LIVE}/fullchain.pem;
    ssl_certificate_key {LIVE}/privkey.pem;
    return 200 v1;
}}""",
    "/etc/nginx/conf.d/old.conf": "server { listen 8081; return 200 old; }",
    "/etc/login/password": "first",
    # Like certbot, the script adds files to the archive, and then replaces the links.
    "/usr/local/bin/renew": f"""#!/bin/sh -e
mkdir -p {LIVE} /etc/letsencrypt/archive/shop; cd /mnt/disk
[ -e privkey$1.pem ] || openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop$1 -days 90 \\
    -keyout privkey$1.pem -out fullchain$1.pem
cp -p privkey$1.pem fullchain$1.pem /etc/letsencrypt/archive/shop
for name in privkey fullchain; do ln -sf ../../archive/shop/$name$1.pem {LIVE}/$name.pem; done
""",
}
SETUP = f"""
rm -rf /etc/postgresql/* {DATA} /etc/nginx/sites-enabled/*
pg_createcluster {VERSION} main -- --no-sync
[ -e /mnt/disk/db ] || cp -a {DATA} /mnt/disk/db
renew 1
"""
CURL = "curl -sk --noproxy '*'"


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require(SYSTEMD, program("nginx"), program("pg_createcluster"))
    started = SharedDiskCluster(tmp_path_factory.mktemp("follow"), CONFIG, FILES, SETUP)
    try:
        started.start()
        started.wait_runs_on("db-01", "db-02")
        yield started
    finally:
        started.stop()


def await_text(box, path, text):
    wait_until(lambda: text in shell(box, f"cat {path} || :"), WITHIN_S, f"{path} has {text}", 0.5)


def await_finding(box, text):
    """Wait until `kage ready` reports a problem, and return its output."""
    outputs = []

    def is_reported():
        code, output = ready(box)
        outputs.append(output)
        return code == 1 and text in output

    try:
        wait_until(is_reported, WITHIN_S, f"the finding {text}", 2.0)
    finally:
        print(outputs[-1])
    return outputs[-1]


def await_ready(box):
    wait_until(lambda: ready(box)[0] == 0, WITHIN_S, "the standby is ready", 0.5)


def check_reloaded_edit_addition_deletion_and_renewal_follow(owner, standby):
    await_ready(owner)
    shell(owner, f"sed -i s/v1/v2/ {SITE}; mv /etc/nginx/conf.d/old.conf /etc/nginx/conf.d/new.conf; renew 2")
    shell(owner, f"echo 'work_mem = 7MB' >>{SETTINGS}; sleep 0.1; nginx -s reload")
    await_finding(owner, f"{DATABASE} has not loaded {SETTINGS}")
    assert "v1" in standby.run("cat", SITE)
    shell(owner, f"{QUERY} 'SELECT pg_reload_conf()'")
    await_text(standby, SETTINGS, "7MB")
    await_ready(owner)
    assert shell(standby, "ls -A /etc/nginx/conf.d").split() == ["new.conf", "shop.conf"]
    assert "8081" in shell(
        standby, "cat /var/lib/kagemusha/replaced-files/followed/shop/*/etc/nginx/conf.d/old.conf"
    )
    assert shell(standby, f"stat -Lc %a {LIVE}/privkey.pem") == "600"
    events = " ".join(shell(standby, "kage events --here").split())
    assert ("have followed from db-01" in events, "7MB" in events) == (True, False)


def check_typos_stay_on_the_owner_although_the_reloads_succeed(owner, standby):
    shell(owner, f"echo 'work_mem = bananas' >>{SETTINGS}; systemctl reload {DATABASE}")
    await_finding(owner, f"fail the configuration test of {DATABASE}")
    shell(
        owner,
        f"sed -i /bananas/d {SETTINGS}; echo tpyo >>{SITE}; systemctl kill --kill-whom=main -s HUP nginx",
    )
    await_finding(owner, f"nginx.service has not loaded {SITE}")
    assert shell(standby, f"grep -l 'tpyo\\|bananas' {SITE} {SETTINGS} || :") == ""


def check_nothing_follows_while_the_standby_would_lack_something(owner, standby):
    shell(owner, f"mkdir /var/log/shop; sed -i 's,^tpyo,access_log /var/log/shop/access;,; s/v2/v3/' {SITE}")
    shell(owner, "echo second >/etc/login/password; systemctl restart nginx")
    await_finding(owner, "has not loaded /etc/login/password")  # The database may use that file too.
    assert ready(owner, "--copy /etc/login/password --yes")[0] == 0
    await_finding(owner, "they name /var/log/shop, which the standby lacks")
    assert "v2" in standby.run("cat", SITE)
    assert "settings-held" in shell(owner, "kage events --json")
    shell(standby, "systemctl stop kagemusha; mkdir /var/log/shop")


def check_returning_standby_catches_up_and_serves_the_changes(owner, standby):
    shell(owner, f"sed -i s/v3/v4/ {SITE}; systemctl reload nginx")
    shell(standby, "systemctl start kagemusha")
    await_text(standby, SITE, "v4")
    await_ready(owner)
    shell(owner, f"echo 'work_mem = 9MB' >>{SETTINGS}; systemctl reload {DATABASE}; kage switchover shop")
    assert shell(standby, f"{QUERY} 'SHOW work_mem'") == "9MB"
    await_ready(owner)
    shell(owner, "kage switchover shop")
    shell(owner, f"sed -i s/v4/v5/ {SITE}; kage switchover shop --node db-02 --force")
    assert shell(standby, f"{CURL} 127.0.0.1:8080; {QUERY} 'SHOW work_mem'") == "v49MB"
    assert "CN=shop2" in shell(standby, f"{CURL} -v https://127.0.0.1:8443 2>&1")


def check_former_owner_keeps_its_newer_file_until_a_direction_is_chosen(former, owner):
    output = await_finding(owner, "db-01 has the newer version")
    assert f"`kage ready shop --copy {SITE} --from db-01`" in output
    code, output = ready(owner, "--copy --yes")
    assert (code, "--from db-02" in output, "v5" in former.run("cat", SITE)) == (1, True, True), output
    assert ready(former, "--copy --from db-01 --yes")[0] == 0
    assert "v5" in owner.run("cat", SITE)
    await_ready(owner)


def check_conflict_needs_an_override(standby, owner):
    shell(standby, f"sed -i s/v5/mine/ {SITE}")
    shell(owner, f"sed -i s/v5/v6/ {SITE}; systemctl reload nginx")
    await_finding(owner, "is not an earlier one of the owner's")
    assert json.loads(shell(owner, "kage ready --diff --json || :"))["files"][0]["change"] == "conflict"
    assert (ready(owner, "--copy --yes")[0], "mine" in standby.run("cat", SITE)) == (1, True)
    assert ready(owner, "--copy --from db-02 --yes")[0] == 0
    assert "v6" in standby.run("cat", SITE)
    await_ready(owner)


@pytest.mark.timeout(900)
def test_proved_settings_follow_and_others_are_reported(cluster: Cluster) -> None:
    """Each step builds on the previous one, so separate tests could not run on different workers."""
    first, second = cluster.boxes.values()
    check_reloaded_edit_addition_deletion_and_renewal_follow(first, second)
    check_typos_stay_on_the_owner_although_the_reloads_succeed(first, second)
    check_nothing_follows_while_the_standby_would_lack_something(first, second)
    check_returning_standby_catches_up_and_serves_the_changes(first, second)
    check_former_owner_keeps_its_newer_file_until_a_direction_is_chosen(first, second)
    check_conflict_needs_an_override(first, second)
