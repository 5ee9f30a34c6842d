"""Names a resource with what it is, because a tag can mislead: PostgreSQL may be tagged `zabbix-server`.

A label consists of product names and identifiers, so it is the same in every language.
"""

import re

_PRODUCTS = {
    "haproxy": "HAProxy",
    "mariadb": "MariaDB",
    "mysql": "MySQL",
    "nfs": "NFS",
    "postgresql": "PostgreSQL",
    "ebs": "EBS",
    "elastic-ip": "Elastic IP",
    "eni": "ENI",
    "ip": "IP",
    "lvm": "LVM",
    "route53": "Route 53",
}
# These kits run anything, so their names say nothing about a resource.
_GENERAL_KITS = frozenset({"generic", "ocf", "systemd", "track"})


def label_resource(tag: str, kit: str, parameters: object = None) -> str:
    """Return a name such as "PostgreSQL (zabbix-server)" or "nginx.service", given the kit's parameters.

    A tag that already says what the resource is, such as `shop-mirror`, is returned alone.
    """
    unit = str(getattr(parameters, "unit", "")) if kit == "systemd" else ""
    if not unit and kit in _GENERAL_KITS:
        return tag
    what = unit or _PRODUCTS.get(kit, kit)
    tag_words = _split_words(tag)
    if tag_words in (_split_words(what), _split_words(what.removesuffix(".service"))):
        return what
    if not unit and set(_split_words(kit)) <= set(tag_words):
        return tag
    return f"{what} ({tag})"


def _split_words(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", name.lower())
