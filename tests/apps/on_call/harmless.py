"""The catalogue of harmless events, which must page nobody."""

from dataclasses import dataclass

from tests.apps.on_call import actions, setups
from tests.apps.on_call.actions import Action, on, on_active, on_both
from tests.apps.on_call.setups import Setup
from tests.apps.site import HIERARCHY, OWNER, STANDBY


@dataclass(frozen=True)
class HarmlessEvent:
    """Routine work or a brief disturbance. The events of one setup happen in one cluster, in this order."""

    setup: Setup
    steps: tuple[Action, ...]


_RENEW = "cp /mnt/disk/renewed.crt /etc/ssl/certs/site.crt"
_MAINTAIN = f"""kage maintenance on {HIERARCHY}
systemctl stop $UNITS; sleep 15; systemctl start $UNITS
kage maintenance off {HIERARCHY}"""

HARMLESS_EVENTS = {
    "rotate-logs": HarmlessEvent(setups.NGINX, (on_both("logrotate --force /etc/logrotate.d/nginx"),)),
    "reload": HarmlessEvent(setups.NGINX, (on_active("systemctl reload $UNITS"),)),
    "renew-certificate": HarmlessEvent(setups.NGINX, (on_both(_RENEW), on_active("systemctl reload $UNITS"))),
    "busy-cpu": HarmlessEvent(setups.NGINX, (actions.load_processors,)),
    "maintenance": HarmlessEvent(setups.REDIS, (on_active(_MAINTAIN),)),
    "restart-standby-agent": HarmlessEvent(setups.REDIS, (on(STANDBY, "systemctl restart kagemusha"),)),
    "restart-owner-agent": HarmlessEvent(setups.REDIS, (on(OWNER, "systemctl restart kagemusha"),)),
    "reboot-standby": HarmlessEvent(setups.POSTGRESQL, (actions.reboot(STANDBY),)),
    "planned-restart": HarmlessEvent(setups.POSTGRESQL, (on(OWNER, f"kage restart {HIERARCHY}"),)),
    "switchover": HarmlessEvent(setups.POSTGRESQL, (on(OWNER, f"kage switchover {HIERARCHY}"),)),
    "aws-throttle": HarmlessEvent(setups.NGINX_ON_AWS, (actions.throttle_aws,)),
    "aws-switchover": HarmlessEvent(setups.NGINX_ON_AWS, (on(OWNER, f"kage switchover {HIERARCHY}"),)),
}
