"""The changes that an administrator makes to each application, and the requests that reveal them."""

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from tests.apps import catalogue
from tests.apps.catalogue import CURL, PSQL, REDIS_CLI, Application
from tests.apps.month.packages import Update
from tests.apps.twin import workloads
from tests.apps.twin.workloads import Workload

UPGRADE = "upgrade"


@dataclass(frozen=True)
class Change:
    """A change to one host. Its scripts get a seeded number from 2 to 99 in $N."""

    edit: str  # Changes the files, and can be repeated. It also works on a standby.
    activate: str = ""  # Makes the running application use them.
    setting: str = ""  # The changed file, if it is a setting that the product should copy by itself.


@dataclass(frozen=True, kw_only=True)
class Subject:
    """An application in the second month."""

    workload: Workload
    probe: str  # A script of the client that prints all that the changes affect, and nothing of the host.
    changes: Mapping[str, Change]
    update: Update | None = None
    passwords: Mapping[str, str] = field(default_factory=dict)  # By user, for a remedy that asks for one.

    @property
    def names(self) -> list[str]:
        """Return the names of all changes."""
        return [*self.changes, *([UPGRADE] if self.update else [])]


def _workload(application: Application, files: Mapping[str, str], setup: str = "") -> Workload:
    """Return an application with further files and steps of its installation."""
    extended = replace(
        application, files={**application.files, **files}, setup=f"{application.setup}\n{setup}"
    )
    return Workload(application=extended, directory=application.data[0])


def _settings(edited: Change, folder: str, line: str, activate: str) -> dict[str, Change]:
    """Return an edit, the addition of a file with `line` to a folder, and the deletion of its old.conf."""
    return {
        "edit-setting": edited,
        "add-setting": Change(f"printf '{line}\\n' $N >{folder}/new.conf", activate, f"{folder}/new.conf"),
        "delete-setting": Change(f"rm -f {folder}/old.conf", activate, f"{folder}/old.conf"),
    }


_LIVE = "/etc/letsencrypt/live/site.test"
# Like certbot, this adds numbered files to the archive and replaces the links. All hosts get the same files.
_ISSUE = f"""issued=/mnt/disk/issued-$N; archive=/etc/letsencrypt/archive/site.test
test -e $issued.crt || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 \
    -subj /CN=www.site.test -addext subjectAltName=DNS:site.test -set_serial $N \
    -CA /mnt/disk/site.crt -CAkey /mnt/disk/site.key -keyout $issued.key -out $issued.crt
mkdir -p $archive {_LIVE}; chmod 700 /etc/letsencrypt/archive /etc/letsencrypt/live
cp $issued.crt $archive/cert$N.pem; cp /mnt/disk/site.crt $archive/chain$N.pem
cat $issued.crt /mnt/disk/site.crt >$archive/fullchain$N.pem
install -m 600 $issued.key $archive/privkey$N.pem
for name in cert chain fullchain privkey; do
    ln -sf ../../archive/site.test/$name$N.pem {_LIVE}/$name.pem
done"""
_SITE = "/etc/nginx/sites-available/site"
_RELOAD_NGINX = "systemctl reload nginx"
NGINX = Subject(
    workload=_workload(
        workloads.NGINX.application,
        {"/etc/nginx/conf.d/old.conf": "add_header X-Old 1;"},
        f"""N=1; {_ISSUE}
sed -i -e 's|/etc/ssl/certs/site.crt|{_LIVE}/fullchain.pem|' -e '1i add_header X-Edited 1;' \
    -e 's|/etc/ssl/private/site.key|{_LIVE}/privkey.pem|' {_SITE}
sed -i "1a header('X-Release: 1');" /var/www/site/index.php""",
    ),
    probe=f"""{CURL} --head http://$HOST:8080/ | grep -E '^(X-|Server)'
openssl s_client -connect $HOST:443 </dev/null 2>/dev/null | openssl x509 -noout -serial""",
    changes={
        **_settings(
            Change(f'sed -i "s/X-Edited 1;/X-Edited $N;/" {_SITE}', _RELOAD_NGINX, _SITE),
            "/etc/nginx/conf.d",
            "add_header X-New %s;",
            _RELOAD_NGINX,
        ),
        "renew-certificate": Change(_ISSUE, _RELOAD_NGINX, f"{_LIVE}/fullchain.pem"),
        "deploy-in-place": Change("""sed -i "s/X-Release: 1'/X-Release: $N'/" /var/www/site/index.php"""),
    },
    update=Update(("nginx",), "/usr/sbin/nginx", b"Server: nginx/", b"Server: NGINX/"),
)

_CLUSTER = "/etc/postgresql/15/main"
_RELOAD_POSTGRESQL = "systemctl reload postgresql@15-main"
POSTGRESQL = Subject(
    workload=replace(
        workloads.POSTGRESQL,
        application=replace(
            catalogue.POSTGRESQL,
            setup=f"{catalogue.POSTGRESQL.setup}\necho lock_timeout = 1h >{_CLUSTER}/conf.d/old.conf",
        ),
    ),
    probe=f"{PSQL} 'SELECT version()' -c 'SHOW work_mem' -c 'SHOW statement_timeout' -c 'SHOW lock_timeout'",
    changes=_settings(
        Change("pg_conftool set work_mem 1${N}MB", _RELOAD_POSTGRESQL, f"{_CLUSTER}/postgresql.conf"),
        f"{_CLUSTER}/conf.d",
        "statement_timeout = %smin",
        _RELOAD_POSTGRESQL,
    ),
    update=Update(("postgresql-15",), "/usr/lib/postgresql/15/bin/postgres", b"compiled by", b"COMPILED BY"),
)

_DROP_INS = "/etc/systemd/system/shop.service.d"
_RESTART_SHOP = "systemctl restart shop"
SHOP = Subject(
    workload=_workload(catalogue.SHOP, {f"{_DROP_INS}/old.conf": "[Service]\nEnvironment=SHOP_OLD=1"}),
    probe=f"{CURL} --head http://$HOST:8000/ | grep -E '^(X-|Server)'",
    changes={
        **_settings(
            Change("sed -i s/EUR/C$N/ /etc/shop/environment", _RESTART_SHOP, "/etc/shop/environment"),
            _DROP_INS,
            "[Service]\\nEnvironment=SHOP_NEW=%s",
            f"systemctl daemon-reload; {_RESTART_SHOP}",
        ),
        "deploy-in-place": Change("echo PRICE = 1$N >/opt/shop/current/prices.py", _RESTART_SHOP),
        "deploy-by-link": Change(
            """cd /opt/shop; test -e releases/$N || cp -a current/. releases/$N
sed -i "s/^RELEASE.*/RELEASE = $N/" releases/$N/shop.py; ln -sfn releases/$N current""",
            _RESTART_SHOP,
        ),
    },
    update=Update(
        ("python3-gunicorn", "gunicorn"),
        "/usr/lib/python3/dist-packages/gunicorn/__init__.py",
        b'SERVER = "gunicorn"',
        b'SERVER = "gunicorn-updated"',
    ),
)

VSFTPD = Subject(
    workload=_workload(
        replace(catalogue.VSFTPD, setup="", data=("/srv/home",)),
        {},
        """mkdir /srv/home; uid=2000
for user in alice carol dave; do
    useradd --uid $((uid += 1)) --create-home --home-dir /srv/home/$user $user; echo $user:secret | chpasswd
done
printf '%s\\n' write_enable=YES delay_failed_login=0 ftpd_banner=Edition1. >>/etc/vsftpd.conf""",
    ),
    probe=f"""{CURL} --user alice:secret ftp://$HOST/ --quote STAT --verbose 2>&1 | grep -E 'Edition|vsFTPd'
for user in bob carol dave; do
    {CURL} --user $user:secret ftp://$HOST/ >/dev/null 2>&1 && echo $user logs in &
done | sort""",
    changes={
        "edit-setting": Change(
            "sed -i s/Edition1[.]/Edition$N./ /etc/vsftpd.conf",
            "systemctl restart vsftpd",
            "/etc/vsftpd.conf",
        ),
        "add-account": Change(
            "groupadd --force --gid 2100 bob; id bob || useradd --uid 2100 --gid bob bob\n"
            "usermod --home /srv/home/bob bob; echo bob:secret | chpasswd",
            "install -d -o bob -g bob /srv/home/bob",
        ),
        "lock-account": Change("usermod --lock carol"),
        "change-password": Change("echo dave:changed | chpasswd"),
    },
    update=Update(("vsftpd",), "/usr/sbin/vsftpd", b"secure, fast", b"SECURE, FAST"),
    passwords={"bob": "secret", "dave": "changed"},
)

_ENABLED = "/etc/lighttpd/conf-enabled"
DOKUWIKI = Subject(
    workload=_workload(catalogue.DOKUWIKI, {f"{_ENABLED}/old.conf": 'server.tag = "old"'}),
    probe=f"{CURL} --include http://$HOST:8081/doku.php | grep -E '^(X-New|Server)|<title>|DOCTYPE'",
    changes=_settings(
        # PHP reads this file for each request, so no restart or reload proves it.
        Change("""echo "\\$conf['title'] = 'Wiki $N';" >>/etc/dokuwiki/local.php"""),
        _ENABLED,
        'setenv.add-response-header = ("X-New" => "%s")',
        "systemctl restart lighttpd",
    ),
    update=Update(
        ("dokuwiki",),
        "/var/lib/dokuwiki/lib/tpl/dokuwiki/main.php",
        b"<!DOCTYPE html>",
        b"<!DOCTYPE html><!-- updated -->",
    ),
)

RADICALE = Subject(
    workload=_workload(catalogue.RADICALE, {}),
    probe="""url=http://$HOST:5232
curl --silent --max-time 30 --include -X PROPFIND $url/alice/ | grep -E 'realm|forbidden'
for user in bob carol; do
    curl --silent --max-time 30 --user $user:secret -X PROPFIND -o /dev/null -w '%{http_code}\\n' $url/$user/
done""",
    changes={
        "edit-setting": Change(
            'sed -i "s/^realm.*/realm = Team$N/" /etc/radicale/config',
            "systemctl restart radicale",
            "/etc/radicale/config",
        ),
        # The server reads its accounts for each request.
        "add-account": Change("grep ^bob: /etc/radicale/users || echo bob:secret >>/etc/radicale/users"),
        "lock-account": Change("sed -i 's/^carol:/#&/' /etc/radicale/users"),
    },
    update=Update(
        ("python3-radicale", "radicale"),
        "/usr/lib/python3/dist-packages/radicale/httputils.py",
        b"resource forbidden",
        b"resource is forbidden",
    ),
)

REDIS = Subject(
    workload=_workload(catalogue.REDIS, {}),
    probe=f"{REDIS_CLI} config get maxclients",
    changes={
        "edit-setting": Change(
            "echo maxclients 5$N >>/etc/redis/redis.conf",
            "systemctl restart redis-server",
            "/etc/redis/redis.conf",
        )
    },
)

SUBJECTS = {
    "nginx": NGINX,
    "postgresql": POSTGRESQL,
    "shop": SHOP,
    "vsftpd": VSFTPD,
    "dokuwiki": DOKUWIKI,
    "radicale": RADICALE,
}
SMOKE_SUBJECTS = {"redis": REDIS}
CHANGES = tuple(dict.fromkeys(name for subject in SUBJECTS.values() for name in subject.names))


def choose_changes(subject: Subject, seed: str, names: Collection[str]) -> list[tuple[str, int]]:
    """Return those of the named changes that a subject has, in a seeded order and with their numbers."""
    drawn = []
    for name in subject.names:
        generator = random.Random(f"{seed} {name}")
        drawn.append((generator.random(), name, generator.randint(2, 99)))
    return [(name, number) for _, name, number in sorted(drawn) if name in names]
