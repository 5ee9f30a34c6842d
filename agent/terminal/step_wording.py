"""The summaries of steps on a terminal and in `--json`, by message id.

They are noun phrases, which follow a plan's mark or "done:". The catalogue has the console's imperatives.
"""

TERMINAL_STEPS = {
    "step-mirror": "mirror with an {type} filesystem at {place}",
    "step-prepare": "{node} prepared",
    "step-move": "{paths} moved to the mirror",
    "step-grow": "{paths} moved to the mirror of {name}",
    "step-move-database": "{name} moved from {old} to {new}",
    "step-copy-settings": "differing files in {paths} copied to the standbys",
    "step-disable-at-boot": "{name} disabled at boot, because the cluster starts the database",
    "step-units": "{units} in the hierarchy {name}",
    "step-units-adopted": "{step}, adopted without a restart",
    "step-accept": "{files} allowed to differ between nodes",
    "step-check": "the health check {url} for {unit}, without a restart",
    "step-export": "NFS export of {paths}",
    "step-vip": "virtual IP address {address}",
    "step-vip-route": "virtual IP address {address} and its VPC route",
    "step-address-first": "the address starts before {units}, which binds individual addresses",
    "step-address-restart": "restart of {units}, unless it binds the address by itself",
    "step-link": "failover after the loss of the clients' interface",
    "step-standbys": "standby {nodes}",
    "step-uses": "{files} added to the files that {name} uses",
    "step-give-settings": "settings of {node} copied to {nodes}",
    "step-follow": "changed settings of {name} follow to the standbys",
    "step-no-follow": "changed settings of {name} no longer follow to the standbys",
    "step-backup": "a backup every {every}, keeping {keep}, which reach back {reach}",
    "step-handover": "handover of {name} from the cluster to systemd on {node}",
    "step-disable": "{units} disabled on {node}",
    "step-enable": "{units} enabled on {node}",
    "step-removal": "removal of {name} from the cluster",
    "step-discard": "unfinished copy on {node} deleted",
    "step-finish-record": "earlier run recorded as finished",
    "step-remote": "steps for {name} on {node}, through its agent",
}
