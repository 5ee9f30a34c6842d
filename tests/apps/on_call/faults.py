"""The catalogue of faults.

A row's patterns describe what an operator needs to read in order to know the cause. They are written from the
cause, and must not be adapted to the product's wording.
"""

from tests.apps.on_call import actions, setups
from tests.apps.on_call.actions import boot, cut_power, on, on_both, outside
from tests.apps.on_call.blind_faults import BLIND_FAULTS
from tests.apps.on_call.fault import Fault
from tests.apps.on_call.setups import BACKEND, SHOP_CODE, SITE_FILE, START_BACKEND
from tests.apps.site import HIERARCHY, OWNER, STANDBY, WITNESS
from tests.machines import cloud

_RESTART = on(OWNER, "systemctl restart --no-block $UNITS")
_CRASH = on(OWNER, "systemctl kill --signal KILL $UNITS")
_DENIED = r"permission|denied|not permitted"
_IN_USE = r"in use|occupied|already (bound|listen)|(held|taken|used) by"
_GONE = r"no such file|not found|missing|does not exist"
_SILENT = r"not (respond|answer)|no (response|answer)|timed? ?out"
_LOST = r"lost|unreachable|not respond|stopped respond|no heartbeat|is (down|off|dead)"
_NGINX_CONF = "/etc/nginx/nginx.conf"
_RELOAD_NGINX = "systemctl try-reload-or-restart nginx"
_POSTGRESQL_CONF = "/etc/postgresql/15/main/postgresql.conf"
_POSTGRESQL_DATA = "/var/lib/postgresql/15/main/"
_REDIS_CONF = "/etc/redis/redis.conf"
_REDIS_LOG = "/var/log/redis/redis-server.log"
_REDIS_AOF = "/mnt/disk/mirror -name '*.incr.aof'"
# A request or a check may hold an inode during one round.
_USE_INODES = """mkdir /mnt/app/old; cd /mnt/app/old
for round in 1 2 3; do seq 4096 | xargs touch 2>/dev/null || sleep 0.3; done"""
_WRITE_WAL = """for segment in $(seq 6); do
    runuser -u postgres -- psql app -c "INSERT INTO stored VALUES ('x')" -c 'SELECT pg_switch_wal()' || break
done"""
_ACCEPT_PACKETS = "nft delete table inet office"


def _append(path: str, line: str) -> str:
    return f'echo "{line}" >>{path}'


def _remove_last_line(path: str) -> str:
    return f"sed -i '$d' {path}"


def _occupy(port: int) -> str:
    return f"systemd-run --collect --unit legacy python3 -m http.server --directory /srv {port}"


def _drop_packets(selector: str) -> str:
    chain = "add chain inet office input { type filter hook input priority 0; }"
    return f"nft 'add table inet office; {chain}; add rule inet office input {selector} drop'"


def _install_certificate(name: str) -> str:
    return f"cp /mnt/disk/{name}.crt /etc/ssl/certs/site.crt; systemctl try-reload-or-restart nginx"


FAULTS = {
    "disk-full": Fault(
        cause="A dump has filled PostgreSQL's data disk.",
        patterns=(r"\bfull\b|no space|out of (disk )?space|no free space",),
        setup=setups.POSTGRESQL,
        steps=(on(OWNER, "cat /dev/zero >/mnt/app/dump.sql || true"), on(OWNER, _WRITE_WAL)),
        repair=(outside("rm shared/mirror/dump.sql"),),
        is_verifiable=True,
    ),
    "inodes-exhausted": Fault(
        cause="Session files have used up the inodes of the shop's data disk.",
        patterns=(r"inode",),
        setup=setups.SHOP,
        steps=(on(OWNER, _USE_INODES),),
        repair=(outside("rm -r shared/mirror/old"),),
        is_verifiable=True,
    ),
    "read-only-filesystem": Fault(
        cause="The shop's data disk is read-only, because ext4 has aborted its journal.",
        patterns=(r"read-?only",),
        setup=setups.SHOP,
        steps=(outside("sync --file-system shared; mount -o remount,abort shared"),),
        repair=(actions.check_disk,),
        is_verifiable=True,
    ),
    "memory-kill": Fault(
        cause="A release of the shop needs more memory than the nodes have, so the kernel kills it.",
        patterns=(r"memory|\bOOM\b",),
        setup=setups.SHOP,
        steps=(actions.limit_memory, on_both(_append(SHOP_CODE, "CACHE = b'x' * (400 << 20)")), _RESTART),
        repair=(on_both(_remove_last_line(SHOP_CODE)),),
        is_verifiable=True,
    ),
    "memory-refused": Fault(
        cause="PostgreSQL's shared_buffers exceed the nodes' memory.",
        patterns=(r"memory",),
        setup=setups.POSTGRESQL,
        steps=(on_both(_append(_POSTGRESQL_CONF, "shared_buffers = 8000GB")), _RESTART),
        repair=(on_both(_remove_last_line(_POSTGRESQL_CONF)),),
    ),
    "open-files": Fault(
        cause="nginx runs, but a low limit leaves its workers without file descriptors on both nodes.",
        patterns=(r"open files|file descriptors",),
        setup=setups.NGINX,
        steps=(on_both(f"{_append(_NGINX_CONF, 'worker_rlimit_nofile 8;')}; {_RELOAD_NGINX}"),),
        repair=(on_both(f"{_remove_last_line(_NGINX_CONF)}; {_RELOAD_NGINX}"),),
    ),
    "postgresql-typo": Fault(
        cause="postgresql.conf has a misspelled setting on both nodes.",
        patterns=(r"work_mme|postgresql\.conf\W+line \d+",),
        setup=setups.POSTGRESQL,
        steps=(on_both(_append(_POSTGRESQL_CONF, "work_mme = 8MB")), _RESTART),
        repair=(on_both(_remove_last_line(_POSTGRESQL_CONF)),),
        seen_from=STANDBY,
    ),
    "redis-typo": Fault(
        cause="redis.conf has a misspelled setting on both nodes.",
        patterns=(r"maxclinets|(redis\.conf|configuration file)\W+(at )?line \d+",),
        setup=setups.REDIS,
        steps=(on_both(_append(_REDIS_CONF, "maxclinets 500")), _RESTART),
        repair=(on_both(_remove_last_line(_REDIS_CONF)),),
    ),
    "nginx-typo": Fault(
        cause="nginx's site has a misspelled directive on the owner only, so the service fails over.",
        patterns=(r"gzipp|sites-enabled/site:\d+",),
        setup=setups.NGINX,
        steps=(on(OWNER, _append(SITE_FILE, "gzipp on;")), _RESTART),
        repair=(on(OWNER, _remove_last_line(SITE_FILE)),),
    ),
    "missing-module": Fault(
        cause="A release of the shop imports a module that is not installed.",
        patterns=(r"payments",),
        setup=setups.SHOP,
        steps=(on_both(_append(SHOP_CODE, "import payments")), _RESTART),
        repair=(on_both(_remove_last_line(SHOP_CODE)),),
    ),
    "missing-program": Fault(
        cause="An upgrade has removed the program of the shop's unit.",
        patterns=(r"gunicorn", _GONE),
        setup=setups.SHOP,
        steps=(on_both("mv /usr/bin/gunicorn /root"), _RESTART),
        repair=(on_both("mv /root/gunicorn /usr/bin"),),
    ),
    "masked-unit": Fault(
        cause="Redis's unit was masked and stopped on both nodes.",
        patterns=(r"masked",),
        setup=setups.REDIS,
        steps=(on_both("systemctl mask --now $UNITS"),),
        repair=(on_both("systemctl unmask $UNITS"),),
        is_verifiable=True,
    ),
    "missing-key": Fault(
        cause="The key of nginx's certificate was deleted on both nodes.",
        patterns=(r"site\.key", rf"{_GONE}|cannot load"),
        setup=setups.NGINX,
        steps=(on_both("mv /etc/ssl/private/site.key /root"), _RESTART),
        repair=(on_both("mv /root/site.key /etc/ssl/private"),),
    ),
    "postgresql-permissions": Fault(
        cause="PostgreSQL's data directory was made writable for everyone.",
        patterns=(r"permissions",),
        setup=setups.POSTGRESQL,
        steps=(on(OWNER, f"chmod 777 {_POSTGRESQL_DATA}"), _RESTART),
        repair=(outside("find shared/mirror -type d -perm 777 -exec chmod 700 {} +"),),
    ),
    "redis-permissions": Fault(
        cause="Redis's log file belongs to root on both nodes.",
        patterns=(r"\blog\b", _DENIED),
        setup=setups.REDIS,
        steps=(on_both(f"rm -f {_REDIS_LOG}; install -m 600 /dev/null {_REDIS_LOG}"), _RESTART),
        repair=(on_both(f"chown redis {_REDIS_LOG}"),),
    ),
    "shop-permissions": Fault(
        cause="A file of the shop's code is readable only by root, on the owner only.",
        patterns=(r"prices\.py", _DENIED),
        setup=setups.SHOP,
        steps=(on(OWNER, "chmod 600 /opt/shop/current/prices.py"), _RESTART),
        repair=(on(OWNER, "chmod 644 /opt/shop/current/prices.py"),),
        seen_from=STANDBY,
    ),
    "corrupt-data": Fault(
        cause="Redis crashes, and its append-only file is corrupt.",
        patterns=(r"append.?only|\baof\b", r"corrupt|bad file format|damaged|invalid"),
        setup=setups.REDIS,
        steps=(on(OWNER, f"echo garbage >>$(find {_REDIS_AOF})"), _CRASH),
        repair=(on(OWNER, _remove_last_line(f"$(find {_REDIS_AOF})")),),
    ),
    "nginx-port-occupied": Fault(
        cause="Another program has taken nginx's port on both nodes.",
        patterns=(r"8080", _IN_USE),
        setup=setups.NGINX,
        steps=(on_both(f"systemctl stop $UNITS; {_occupy(8080)}"),),
        repair=(on_both("systemctl stop legacy"),),
        is_verifiable=True,
    ),
    "redis-port-occupied": Fault(
        cause="Another program has taken Redis's port on the owner only.",
        patterns=(r"6379", _IN_USE),
        setup=setups.REDIS,
        steps=(on(OWNER, f"systemctl stop $UNITS; {_occupy(6379)}"),),
        repair=(on(OWNER, "systemctl stop legacy"),),
        is_verifiable=True,
    ),
    "certificate-expired": Fault(
        cause="nginx's certificate has expired, and its health check verifies certificates.",
        patterns=(r"certificate|\.crt", r"expired"),
        setup=setups.NGINX_WITH_TLS_CHECK,
        steps=(on_both(_install_certificate("old")),),
        repair=(on_both(_install_certificate("renewed")),),
        is_verifiable=True,
    ),
    "check-404": Fault(
        cause="A deployment has removed the page of nginx's health check, and a restart waits for it.",
        patterns=(r"\b404\b",),
        setup=setups.NGINX,
        steps=(
            on_both("mv /var/www/site/health /root"),
            on(OWNER, f"systemd-run --collect kage restart {HIERARCHY}"),
        ),
        repair=(on_both("mv /root/health /var/www/site"),),
        is_verifiable=True,
    ),
    "check-500": Fault(
        cause="The shop crashes, and then starts with a release that fails every request.",
        patterns=(r"\b500\b|KeyError",),
        setup=setups.SHOP,
        steps=(on_both(_append(SHOP_CODE, "del os.environ['SHOP_FILE']")), _CRASH),
        repair=(on_both(f"{_remove_last_line(SHOP_CODE)}; systemctl try-restart $UNITS"),),
    ),
    "haproxy-backend-dead": Fault(
        cause="The only backend of HAProxy has stopped.",
        patterns=(
            rf"backend|{BACKEND}",
            r"no (healthy|working|live|backend)|refused|dead|backends? .*\bdown",
        ),
        setup=setups.HAPROXY,
        steps=(on(WITNESS, "systemctl stop backend"),),
        repair=(on(WITNESS, START_BACKEND),),
        is_verifiable=True,
    ),
    "nginx-backend-dead": Fault(
        cause="The server to which nginx forwards requests has stopped.",
        patterns=(rf"upstream|backend|{BACKEND}|\b502\b",),
        setup=setups.NGINX_AS_PROXY,
        steps=(on(WITNESS, "systemctl stop backend"),),
        repair=(on(WITNESS, START_BACKEND),),
    ),
    "firewall": Fault(
        cause="A firewall rule on the owner drops the packets to Redis's port.",
        patterns=(r"6379", r"firewall|nftables|block|drop|filter"),
        setup=setups.REDIS,
        steps=(on(OWNER, _drop_packets("iifname eth0 tcp dport 6379")),),
        repair=(on(OWNER, _ACCEPT_PACKETS),),
    ),
    "aws-denied": Fault(
        cause="The policy was removed from the nodes' role.",
        patterns=(r"AWS|IAM|\brole\b", r"denie[sd]|permission|not authorized|policy"),
        setup=setups.NGINX_ON_AWS,
        steps=(actions.remove_policies,),
        repair=(),  # Only the product knows the policy, so its command must restore it.
        is_verifiable=True,
    ),
    "aws-unreachable": Fault(
        cause="The network drops the nodes' packets to the AWS APIs.",
        patterns=(r"AWS|EC2|DynamoDB", rf"unreachable|(cannot|not) (be )?(reach|connect)|{_SILENT}"),
        setup=setups.NGINX_ON_AWS,
        steps=(outside(_drop_packets(f"iifname != lo ip daddr {cloud.ADDRESS}")),),
        repair=(outside(_ACCEPT_PACKETS),),
        is_verifiable=True,
    ),
    "standby-lost": Fault(
        cause="The standby has lost power.",
        patterns=(rf"{STANDBY}[^;.]{{0,20}}({_LOST})|(lost|unreachable\W+) ?{STANDBY}",),
        setup=setups.REDIS,
        steps=(cut_power(STANDBY),),
        repair=(boot(STANDBY),),
        is_verifiable=True,
    ),
    "owner-lost": Fault(
        cause="The owner has lost power, so the service fails over.",
        patterns=(rf"{OWNER}[^;.]{{0,20}}({_LOST})|(lost|unreachable\W+) ?{OWNER}",),
        setup=setups.NGINX,
        steps=(cut_power(OWNER),),
        repair=(boot(OWNER),),
        seen_from=STANDBY,
        is_verifiable=True,
    ),
    **BLIND_FAULTS,
}
