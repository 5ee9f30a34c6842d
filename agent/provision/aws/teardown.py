"""`kage aws teardown`: undo what `kage aws setup` recorded, and list what stays."""

from contextlib import closing

from agent.guided.steps import StepError, run_plan
from agent.provision.aws import execution
from agent.provision.aws.account import Account
from agent.provision.aws.options import TeardownOptions
from agent.provision.aws.removal import Removal
from agent.terminal import exits
from agent.terminal.output import print_error, print_json_line, print_line, print_text


def tear_down(options: TeardownOptions) -> int:
    """Plan the removal of a cluster's items, and then apply it or print it as AWS CLI commands."""
    if options.assume_destroyed and not options.vpc:
        print_error(
            "--assume-destroyed needs --vpc, because another VPC may have a cluster of the same name",
            "run the command without --assume-destroyed to see the VPC and its instances",
        )
        return exits.USAGE
    try:
        with closing(Account(options.region, options.profile)) as account:
            removal = Removal(account, options)
            changes = removal.plan()
            if not removal.vpc and removal.recorded_clusters:
                print_error(f"note: the recorded clusters are {', '.join(removal.recorded_clusters)}")
            kept = [
                (item.describe(), reason, [account.command(request) for request in item.delete(account)])
                for item, reason in removal.kept.items()
            ]
            if options.print_commands:
                notes = [
                    "\n".join([f"Kept: {name}: {reason}.", *commands]) for name, reason, commands in kept
                ]
                return print_text(execution.script(account, changes, notes), json=options.json)
            where = (
                f"{removal.vpc} ({account.region})"
                if removal.vpc
                else f"{account.region}, where no VPC has it"
            )
            run_plan(f"Teardown of {options.name} in {where}:", execution.steps(account, changes), options)
    except StepError as error:
        return error.report()
    if options.json:
        print_json_line(
            {
                "kept": [
                    {"summary": name, "reason": reason, "commands": commands}
                    for name, reason, commands in kept
                ]
            }
        )
    elif kept:
        for cause in dict.fromkeys(reason for _, reason, _ in kept):
            print_line(f"\nKept, because {cause}:")
            print_line("\n".join(f"  {name}" for name, reason, _ in kept if reason == cause))
        print_line("\n--print-commands shows the commands that remove these, as comments.")
    return exits.OK
