"""The negative control of the SELinux tests: their guests confine services, and report what they deny."""

import pytest

from tests.lab.enforcing import open_lab

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_800)]

PAGE = "/var/www/html/index.html"
FETCH = "curl --silent --output /dev/null --write-out '%{http_code}' http://127.0.0.1/index.html"


def test_guest_confines_services_and_denies_a_mislabelled_file(request: pytest.FixtureRequest) -> None:
    with open_lab(request) as lab:
        lab.start("db-01", timeout_s=600)
        processes = lab.run("db-01", "systemctl start apache2 postgresql; ps -C apache2,postgres -o label=")
        assert {label.split(":")[2] for label in processes.split()} == {"httpd_t", "postgresql_t"}
        assert lab.run("db-01", FETCH) == "200"
        assert lab.run("db-01", f"chcon --type postgresql_db_t {PAGE}; {FETCH}") == "403"
        assert any(PAGE in denial for denial in lab.list_denials("db-01"))
