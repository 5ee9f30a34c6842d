"""The applications that the faults and the harmless events happen to."""

from dataclasses import dataclass, replace

from tests.apps import catalogue
from tests.apps.catalogue import CURL, Application
from tests.apps.site import ADDRESSES, HIERARCHY, OWNER, STANDBY, VIP, WITNESS

# All applications share one installation, which is therefore built only once.
PACKAGES = (
    *("haproxy", "postgresql", "postgresql-15", "redis-server", "redis-tools", "nginx", "gunicorn"),
    *("curl", "openssl", "nftables", "logrotate"),
)
BACKEND = f"{ADDRESSES[WITNESS]}:9000"
START_BACKEND = "systemd-run --collect --unit backend python3 -m http.server --directory /var/www/html 9000"


@dataclass(frozen=True)
class Setup:
    """An application, and the way in which it is protected. The default is `kage protect` with a witness."""

    application: Application
    is_on_aws: bool = False  # The cluster follows the quick start, with an arbiter and a route.
    has_backend: bool = False  # The client's host runs a web server, which the cluster does not manage.
    tables: str = ""  # These tables define the hierarchy, instead of `kage protect`.
    edit: str = ""  # A sed script that changes the configuration of `kage protect`.


def _share_packages(application: Application) -> Application:
    return replace(application, packages=PACKAGES)


POSTGRESQL = Setup(_share_packages(catalogue.POSTGRESQL))
REDIS = Setup(_share_packages(catalogue.REDIS))
# The shop imports its code before it listens, and needs a file for the session of each request.
SHOP_CODE = "/opt/shop/releases/1/shop.py"
_SHOP_UNIT = "/etc/systemd/system/shop.service"
_SESSION = 'respond):\n    tempfile.NamedTemporaryFile(prefix="session-", dir="/var/lib/shop").close()'
_SHOP_FILES = {
    _SHOP_UNIT: catalogue.SHOP.files[_SHOP_UNIT].replace("--bind", "--preload --bind"),
    SHOP_CODE: "import tempfile\n" + catalogue.SHOP.files[SHOP_CODE].replace("respond):", _SESSION),
}
SHOP = Setup(_share_packages(replace(catalogue.SHOP, files={**catalogue.SHOP.files, **_SHOP_FILES})))

SITE_FILE = "/etc/nginx/sites-enabled/site"
# The first host creates the authority and two certificates, of which one expired a day ago.
_CERTIFICATES = """cd /mnt/disk
if ! test -e ca.crt; then
    key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    openssl req -x509 $key -days 365 -subj /CN=authority -keyout ca.key -out ca.crt
    openssl req $key -subj /CN=site.test -keyout site.key -out site.csr
    openssl x509 -req -in site.csr -CA ca.crt -CAkey ca.key -days 90 -out site.crt
    openssl x509 -req -in site.csr -CA ca.crt -CAkey ca.key -days 91 -out renewed.crt
    openssl x509 -req -in site.csr -CA ca.crt -CAkey ca.key -days -1 -out old.crt
fi
install -m 644 site.crt ca.crt /etc/ssl/certs; install -m 600 site.key /etc/ssl/private"""
_HTTPS = f"{CURL} --cacert /mnt/disk/ca.crt --resolve site.test:443:$HOST https://site.test/health"
_NGINX = Application(
    packages=PACKAGES,
    files={
        SITE_FILE: """server {
    listen 8080;
    listen 443 ssl;
    ssl_certificate /etc/ssl/certs/site.crt;
    ssl_certificate_key /etc/ssl/private/site.key;
    root /var/www/site;
}""",
        "/var/www/site/health": "ok",
    },
    setup=f"""{_CERTIFICATES}
rm -f /etc/nginx/sites-enabled/default""",
    units=("nginx",),
    port=8080,
    check="http://:{port}/health",
    write="true",
    read=_HTTPS,
)
NGINX = Setup(_NGINX)
NGINX_ON_AWS = Setup(_NGINX, is_on_aws=True)
# By default, a health check accepts any certificate.
NGINX_WITH_TLS_CHECK = Setup(
    replace(_NGINX, port=443, check="https://:{port}/health"),
    edit='s|port = 443,|& tls_authority = "/etc/ssl/certs/ca.crt",|',
)
NGINX_AS_PROXY = Setup(
    replace(
        _NGINX,
        files={SITE_FILE: f"server {{ listen 8080; location / {{ proxy_pass http://{BACKEND}; }} }}"},
        check="http://:{port}/",
        read=f"{CURL} http://$HOST:8080/",
    ),
    has_backend=True,
)
HAPROXY = Setup(
    replace(NGINX_AS_PROXY.application, files={}, units=()),
    has_backend=True,
    tables=f"""[hierarchy.{HIERARCHY}]
nodes = ["{OWNER}", "{STANDBY}"]

[hierarchy.{HIERARCHY}.resource.balancer]
kit = "haproxy"
listen = ["{VIP}:8080"]
pool = "web"

[hierarchy.{HIERARCHY}.resource.address]
kit = "ip"
depends_on = ["balancer"]
address = "{VIP}/32"
device = "eth0"

[pool.web]
members = ["{BACKEND}"]""",
)
