"""Tests that readiness names the SELinux settings which a standby lacks, and that its commands align them."""

import json
import re

import pytest

from tests.lab.enforcing import EnforcingInstances, open_lab
from tests.lab.lab import NODES

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(3_600)]

OWNER, STANDBY = NODES
BOOLEAN = "httpd_can_network_connect"
# Apache is a reverse proxy, which needs the boolean.
INSTALL = """
ln -s ../mods-available/proxy.load ../mods-available/proxy_http.load /etc/apache2/mods-enabled
echo 'ProxyPass /app/ http://127.0.0.1:23456/' >/etc/apache2/conf-enabled/app.conf
setsid -f python3 -m http.server --bind 127.0.0.1 --directory /srv 23456 >/dev/null 2>&1
"""
# The policy labels port 5432 itself, and no other of these ports.
CUSTOMIZE = f"""
cd /root
echo '(allow httpd_t var_t (file (getattr)))' >shop.cil
semanage import <<END
module --add shop.cil
boolean --modify --on {BOOLEAN}
port --add --type http_port_t --proto tcp 18081-18083
port --modify --type http_port_t --proto tcp 5432
END
rm shop.cil
systemctl start apache2
"""
REQUEST = "curl --silent --output /dev/null --write-out '%{http_code}' http://127.0.0.1/app/"


def read_findings(lab: EnforcingInstances) -> tuple[dict[str, dict], dict[str, dict]]:
    """Return the standby's problems and notes about SELinux, by the name under which each is accepted."""
    for _ in range(5):  # In a busy guest, the first read of changed settings can time out.
        ((standby,),) = (view["standbys"] for view in json.loads(lab.attempt(OWNER, "kage ready --json")[1]))
        if standby["ready"] is not None:
            break
    assert standby["ready"] is (not standby["shortfalls"])
    problems, notes = (
        {
            re.findall(r"selinux:(\S+)`", item["remedy"])[0]: item
            for item in items
            if item["about"] == "selinux"
        }
        for items in (standby["shortfalls"], standby["notes"])
    )
    return problems, notes


def run_remedy(lab: EnforcingInstances, remedy: str) -> None:
    """Run the commands of a remedy's first alternative on the nodes that it names."""
    for node, command in re.findall(r"on (\S+), run `(.*?)`", remedy.partition(";")[0]):
        lab.run(node, f"cd /root; {command}")
        for file in re.findall(r"copy (\S+),", remedy) if node == OWNER else ():
            lab.guests[STANDBY].write(f"/root/{file}", lab.guests[OWNER].run("cat", f"/root/{file}"))


def test_printed_commands_give_standby_the_settings_that_the_service_needs(request):
    with open_lab(request) as lab:
        lab.form_cluster()
        lab.run_everywhere(INSTALL)
        lab.run(OWNER, CUSTOMIZE)
        assert lab.run(OWNER, REQUEST) == "200"
        code, text = lab.attempt(OWNER, "kage protect apache2 --name web --check http://:80/ --no-vip --yes")
        assert code == 1
        assert f"setsebool -P {BOOLEAN} on" in text

        lab.run(STANDBY, f"setsebool {BOOLEAN} on")
        problems, notes = read_findings(lab)
        assert (list(problems), notes) == (["shop", "tcp-18081-18083", "tcp-5432", BOOLEAN], {})
        assert "after a reboot" in problems[BOOLEAN]["problem"]
        for problem in problems.values():
            run_remedy(lab, problem["remedy"])
        assert read_findings(lab) == ({}, {})

        lab.run(STANDBY, "setenforce 0")
        problems, notes = read_findings(lab)
        assert (problems, list(notes)) == ({}, ["mode"])
        run_remedy(lab, notes["mode"]["remedy"])
        lab.run(OWNER, "setenforce 0; setsebool httpd_enable_cgi on")
        problems, notes = read_findings(lab)
        assert list(problems) == ["mode", "httpd_enable_cgi"]
        run_remedy(lab, problems["mode"]["remedy"])
        lab.run(OWNER, re.findall(r"`(kage ready .*)`", problems["httpd_enable_cgi"]["remedy"])[0])
        assert read_findings(lab) == ({}, {})

        lab.run(OWNER, "kage switchover web")
        assert lab.run(STANDBY, f"{REQUEST}; getenforce") == "200Enforcing\n"
