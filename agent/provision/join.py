"""`kage join`: receive a cluster's files, and after an invitation of `kage init` also start the agent.

After `kage node invite`, the cluster may have resources whose scripts and secrets this host still lacks, so
the agent is started only with `--start`.

Invariants:
- A plan never replaces the configuration, key or state of a different cluster, even with `--yes`.
"""

import hashlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from agent.api.reports import AnswerReport
from agent.comm import keys
from agent.config.errors import ConfigError
from agent.config.local_node import local_node
from agent.config.model import Config
from agent.config.resolve.workers import config_to_check
from agent.doctor.firewall import list_needs
from agent.guided.options import PlanOptions
from agent.guided.steps import Outcome, Step, StepError, run_plan
from agent.provision import second_path, units
from agent.provision.exchange import join as transfer
from agent.provision.exchange.join_protocol import InvalidInvitationError, Invitation, is_preview
from agent.provision.firewall_advice import warn_about_firewall
from agent.provision.init import start_over_hint
from agent.reconfig.history import HISTORY_FILE
from agent.system.files.atomic_file import replace_file
from agent.terminal import exits
from agent.terminal.config_file import load_error_hint, load_file
from agent.terminal.output import print_error, print_json_line, print_line

# In the state directory: a hash of the invitation that this host has used. An invitation works only once, so
# this is how a repeated command recognizes that only the local steps remain.
RECEIPT_FILE = "joined-with"


@dataclass(frozen=True, kw_only=True)
class JoinOptions(PlanOptions, transfer.TransferOptions, units.StartOptions):
    """The options of `kage join`."""


def join(options: JoinOptions) -> int:
    """Run `kage join`, or continue it if this host has already used the same invitation."""
    receipt = options.state_dir / RECEIPT_FILE
    try:
        invitation = transfer.prompt_for_invitation() if receipt.exists() else None
        if invitation and options.config.exists() and receipt.read_bytes() == _receipt(invitation):
            config = load_file(options.config, options.socket)
            return _run(config, Step(_files_summary(config), lambda: None, done=True), options)
        return transfer.join(options, invitation, partial(_install, options))
    except InvalidInvitationError as error:
        print_error(str(error), transfer.INVITATION_HINT)
    except ConfigError as error:
        print_error(str(error), load_error_hint(options.config, "kage --config FILE join"))
    except StepError as error:
        return error.report()
    return exits.USAGE


def _install(options: JoinOptions, inviter: transfer.Inviter, unlock: Callable[[], None]) -> int:
    if not (inviter.is_from_init or options.start):
        if not options.dry_run:
            return transfer.install_files(inviter, options)
        options = replace(options, start=False)
    response = AnswerReport(accepted=False, text="the joining host has not applied its plan")

    def install_files() -> None:
        nonlocal response
        bundle.install(options.state_dir)
        bundle.supersede_former_membership(options.state_dir, inviter.invited_node)
        replace_file(options.state_dir / RECEIPT_FILE, _receipt(inviter.invitation))
        response = AnswerReport(accepted=True, text=f"Received the {_files_summary(bundle.config)}.")
        unlock()

    try:
        if is_preview(inviter.connection):
            config, key_ids = transfer.open_preview(inviter, options)
        else:
            bundle = transfer.open_bundle(inviter, options)
            config, key_ids = bundle.config, bundle.keyring.ids
        _require_same_cluster(config, key_ids, options)
        if inviter.is_from_init:
            second_path.require_routing(config)
        step = Step(
            _files_summary(config),
            install_files,
            mark="~" if options.config.exists() else "+",
            detail=config.text,
        )
        return _run(config, step, options)
    except transfer.UnusableBundleError as error:
        response = AnswerReport(accepted=False, text=str(error))
        raise StepError(str(error), "nothing was changed") from error
    finally:
        with suppress(OSError):  # The inviting node also notices this node's heartbeats.
            inviter.respond(response)


def _require_same_cluster(config: Config, key_ids: tuple[bytes, ...], options: JoinOptions) -> None:
    """Raise StepError if this host has files that do not belong to the cluster with the received key."""
    with suppress(keys.KeyFileError):
        if not set(key_ids).isdisjoint(keys.load(config.key_file).ids):
            return
    for path in (options.config, config.key_file, options.state_dir / HISTORY_FILE):
        if path.exists():
            raise StepError(
                f"cannot join {config.cluster.name}: {path} belongs to a different cluster",
                start_over_hint(options.config),
            )


def _run(config: Config, files: Step, options: JoinOptions) -> int:
    """Run the plan that consists of the step `files` and the start of the agent."""
    steps, name = [files], config.cluster.name
    if with_systemd := units.uses_systemd(options):
        hint = "remove [watchdog] from the configuration on the inviting node"
        steps = [*units.host_steps(config, hint), files, units.agent_step()]
    outcome = run_plan(f"Join the cluster {name}:", steps, options)
    if node := local_node(config, options.node):
        warn_about_firewall(list_needs(config_to_check(node, config), node, is_new=not config.resources))
    if outcome is Outcome.DRY_RUN:
        return exits.OK
    next_step = (
        "Next, run `sudo kage status`, and `sudo kage protect UNIT` on the node that runs your service."
        if with_systemd
        else units.manual_start_hint(options)
    )
    text = f"This host has joined the cluster {name}.\n{next_step}"
    if options.json:
        print_json_line(AnswerReport(accepted=True, text=text))
    else:
        print_line(text)
    return exits.OK


def _files_summary(config: Config) -> str:
    return f"cluster key {config.key_file} and configuration {config.source}"


def _receipt(invitation: Invitation) -> bytes:
    return hashlib.sha256(b"kage receipt" + invitation.secret).hexdigest().encode()
