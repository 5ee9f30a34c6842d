"""Writes a set-up as Terraform code for existing instances.

Invariants:
- The code includes the items that exist already. Otherwise, code that is printed again, for example for a new
  node, would make Terraform destroy the arbiter.
"""

from collections.abc import Sequence
from textwrap import wrap

from agent.provision.aws import hcl
from agent.provision.aws.account import Account
from agent.provision.aws.change import Change
from agent.system.text import one_line

_WIDTH = 108


def render(account: Account, subject: str, changes: Sequence[Change], notes: Sequence[str]) -> str:
    """Return a file for the root module, which starts with the changes to the operator's own resources."""
    items = dict.fromkeys(item for change in changes for item in (*change.existing, *change.pending))
    edits: dict[str, dict[str, None]] = {}
    for resource, edit in (pair for item in items for pair in item.edits()):
        edits.setdefault(resource, {})[edit] = None
    lines = [
        f"The set-up of {one_line(subject)}, from `kage aws setup`.",
        "",
        "Also change these resources of your own, or the set-up is incomplete or the next apply reverts it:",
    ]
    for resource, resource_edits in sorted(edits.items()):
        lines += ["", f"{resource}:", *(f"  {edit}" for edit in resource_edits)]
    for note in notes:
        lines += [
            "",
            *(
                part
                for line in note.splitlines()
                for part in wrap(line, _WIDTH, break_long_words=False, break_on_hyphens=False)
            ),
        ]
    resources = [resource for item in items for resource in item.resources(account)]
    blocks = hcl.render(sorted(resources, key=lambda resource: (resource.kind, resource.name)))
    return "\n\n".join(["\n".join(f"# {line}".rstrip() for line in lines), *blocks]) + "\n"
