"""`kage iam-policy`: generate the least-privilege IAM policy that a node's role needs for a configuration."""

from argparse import Namespace
from dataclasses import replace

from agent.api.client import AgentClient
from agent.aws import AwsError
from agent.aws.metadata import read_account
from agent.aws.policy import MAX_INLINE_POLICY_SIZE, ArnScope, build_policy, policy_size
from agent.aws.session import METADATA_TIMEOUT_S
from agent.backups.policy import backup_permissions, snapshot_permissions
from agent.backups.volumes import configured_volumes, resolve_volumes
from agent.config.errors import ConfigError
from agent.config.load import load
from agent.config.model import Config
from agent.doctor.collect import PERMISSION
from agent.doctor.permissions import required_permissions
from agent.doctor.subscriptions import subscription_permissions
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint
from agent.terminal.output import print_error, print_json
from recovery_kits.registry import kits


def show_policy(options: Namespace) -> int:
    """Print the IAM policy to stdout. Warnings, such as about wildcards in ARNs, go to stderr."""
    try:
        config = load(options.config, kits())
    except ConfigError as exc:
        print_error(str(exc), load_error_hint(options.config, "kage --config FILE iam-policy"))
        return exits.USAGE
    if options.node is not None and options.node not in config.cluster.nodes:
        print_error(f'unknown node "{options.node}"', f"the nodes are {', '.join(config.cluster.nodes)}")
        return exits.USAGE
    required = required_permissions(config, options.node)
    if options.with_doctor:
        required += (PERMISSION, *subscription_permissions(config))
    regions = {options.copy_backups_to, *(schedule.copy_to for schedule in config.backups.values())}
    has_backups = options.with_backups or options.copy_backups_to or options.restore_from or config.backups
    if options.with_snapshots or has_backups:
        config = resolve_volumes(config, AgentClient(options.socket))
        required += snapshot_permissions(config)
        _mention_unknown_volumes(config)
    if has_backups:
        required += backup_permissions(config.cluster.name, [*filter(None, regions)], options.restore_from)
    if not required:
        print_error("this configuration does not use AWS, so no IAM policy is needed")
    scope = _resolve_account_and_region(options.account, options.region or config.aws.region)
    policy = build_policy(required, replace(scope, vpc=options.vpc))
    if (length := policy_size(policy)) > MAX_INLINE_POLICY_SIZE:
        print_error(
            f"the policy has {length} characters, but a role's inline "
            f"policy limit is {MAX_INLINE_POLICY_SIZE}",
            "to stay within the size limit, generate one policy for each node with "
            "--node, or split the policy into managed policies",
        )
    print_json(policy)
    return exits.OK


def _mention_unknown_volumes(config: Config) -> None:
    for tag, setup in config.resources.items():
        unknown = sorted(setup.parameters.keys() - configured_volumes(config, tag).keys())
        if setup.kit == "mirror" and unknown:
            print_error(
                f"the policy allows no backup of {tag} on {', '.join(unknown)}: the EBS volume is unknown",
                "name each disk by its link in /dev/disk/by-id",
            )


def _resolve_account_and_region(account: str | None, region: str | None) -> ArnScope:
    """Determine the account and region for ARNs: from the arguments, otherwise from IMDS, otherwise "*"."""
    if account is None or region is None:
        try:
            own_account, own_region = read_account(METADATA_TIMEOUT_S)
        except AwsError as error:
            missing = {"--account": account, "--region": region}
            options = " and ".join(option for option, value in missing.items() if value is None)
            print_error(f"{error.text}; the policy's ARNs use * for the unknown values", f"specify {options}")
            own_account = own_region = "*"
        account, region = account or own_account, region or own_region
    return ArnScope(account=account, region=region)
