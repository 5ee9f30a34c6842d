"""The module `protect`, which runs `kage protect` if its plan has steps left and is allowed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.parsing.convert_bool import BOOLEANS_FALSE, BOOLEANS_TRUE
from ansible_collections.kagemusha.cluster.plugins.module_utils import kage

DOCUMENTATION = """
module: protect
short_description: Protect an application
description:
  - Runs C(kage protect) on the node that has the application's data, and does nothing on the other nodes.
author: The Kagemusha authors
options:
  name: {description: The name of the hierarchy., type: str, required: true}
  units: {description: The application's systemd units., type: list, elements: str, required: true}
  has_data:
    description: Whether this host has the data, for as long as the application is not protected.
    type: bool
    required: true
  options: {description: Further options of C(kage protect) by their long names., type: dict, default: {}}
  allow_downtime: {description: Whether the application may be interrupted., type: bool, default: false}
  allow_erase: {description: Whether disks may be formatted for a new mirror., type: bool, default: false}
  allow_degraded:
    description: Whether to skip a protected application while a node is unreachable, instead of failing.
    type: bool
    default: false
"""
EXAMPLES = """
- name: Protect a web server
  kagemusha.cluster.protect:
    name: web
    units: [nginx.service]
    has_data: "{{ inventory_hostname == 'web-01' }}"
    options: {check: "http://:80/"}
"""
STORAGE_KITS = {"mirror", "filesystem"}
RESERVED = {"name", "hierarchy", "standby", "dry_run", "yes", "json"}
# `kage protect` refuses one of these options if the hierarchy has a different resource of that kit.
KITS_BY_FIXED_OPTION = {
    "vip": "ip",
    "mirror_path": "mirror",
    "export": "nfs",
    "elastic_ip": "elastic-ip",
    "dns_name": "route53",
    "target_group": "target-group",
}


def read_options(module: AnsibleModule) -> dict[str, Any]:
    """Return the options with underscores in their names. Fail the module if one is reserved."""
    options = {key.replace("-", "_"): value for key, value in module.params["options"].items()}
    if reserved := sorted(RESERVED.intersection(options)):
        module.fail_json(msg=f"Remove {', '.join(reserved)} from the options of {module.params['name']}.")
    return options


def list_flags(module: AnsibleModule) -> set[str]:
    """Return the options without a value that the installed `kage protect` has, such as "no_route"."""
    _, text, _ = module.run_command([*kage.WITHOUT_INPUT, "kage", "protect", "--help"], check_rc=True)
    return {flag.replace("-", "_") for flag in re.findall(r"--([a-z-]+)(?=\]|\s+\|)", text)}


def resolve_flags(options: dict[str, Any], flags: set[str]) -> dict[str, Any]:
    """Return the options with each false one replaced by its opposite flag, if `kage` has one."""
    resolved = {}
    for key, value in options.items():
        word = str(value).lower()  # INI inventories and -e give strings.
        if value is False or (word in BOOLEANS_FALSE and not flags.isdisjoint([key, f"no_{key}"])):
            if f"no_{key}" in flags:
                resolved[f"no_{key}"] = True
        else:
            resolved[key] = True if key in flags and word in BOOLEANS_TRUE else value
    return resolved


def render_options(options: dict[str, Any]) -> Iterator[str]:
    """Yield the arguments for options that are flags, values or lists of values."""
    for key, value in options.items():
        items = value if isinstance(value, list) else [value]
        if key == "erase_unrecognised" and len(items) > 1:  # Only the last of repeated options would count.
            items = [",".join(map(str, items))]
        for item in items:
            if item is not None and item is not False:
                yield f"--{key.replace('_', '-')}" + ("" if item is True else f"={item}")


def run_protect(module: AnsibleModule, mode: str, options: dict[str, Any]) -> kage.Result:
    """Run `kage protect` with the option `mode`, which is --dry-run or --yes."""
    arguments = [f"--name={module.params['name']}", *render_options(options), "--", *module.params["units"]]
    codes = (kage.OK, kage.REFUSED, kage.INVALID, kage.TIMED_OUT)
    return kage.run(module, "protect", mode, *arguments, codes=codes)


def drop_refused_options(module: AnsibleModule, options: dict[str, Any], fixed: list[str]) -> dict[str, Any]:
    """Return the options without those in `fixed` that contradict the configuration, and warn of each."""
    accepted = {key: value for key, value in options.items() if key not in fixed}
    if accepted == options or run_protect(module, "--dry-run", accepted).code != kage.OK:
        return options
    for key in (key for key in fixed if key in options):
        for item in options[key] if isinstance(options[key], list) else [options[key]]:
            trial = {**accepted, key: [*accepted.get(key, ()), item]}
            result = run_protect(module, "--dry-run", trial)
            if result.code == kage.OK:
                accepted = trial
            elif result.error.startswith("usage:"):  # The value itself is invalid.
                return options
            else:
                name = module.params["name"]
                module.warn(f"{name}: the option {key} was not applied: {kage.explain(result)}")
    return accepted


def make_plan(
    module: AnsibleModule, options: dict[str, Any], fixed: list[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the options that apply, and their plan. Fail the module if `kage` refuses them."""
    result = run_protect(module, "--dry-run", options)
    if result.code != kage.OK and (accepted := drop_refused_options(module, options, fixed)) != options:
        options = accepted
        result = run_protect(module, "--dry-run", options)
    if result.code != kage.OK:
        module.fail_json(msg=f"kage protect: {kage.explain(result)}", rc=result.code)
    return options, result.documents[-1]


def apply_plan(module: AnsibleModule, options: dict[str, Any]) -> list[str]:
    """Protect the application, and return the lines of the result."""
    result = run_protect(module, "--yes", options)
    report = next((item for item in result.documents if "ready" in item), None)
    if report is None or result.code not in {kage.OK, kage.TIMED_OUT}:
        module.fail_json(msg=f"kage protect: {kage.explain(result)}", rc=result.code)
    for problem in report["problems"]:  # The first resync continues.
        module.warn(f"{module.params['name']}: {problem}")
    return [*report["notes"], report["text"]]


def find_needs(steps: list[dict[str, Any]], options: dict[str, Any], kits: set[str]) -> Iterator[str]:
    """Yield the permissions that the pending `steps` need. `kits` are those of the existing resources."""
    if options.get("mirror") and kits <= STORAGE_KITS:
        yield "allow_erase"
    # The steps that stop a standby's own instance or move the data have the mark for a change.
    if options.get("test") or any(step["mark"] == "~" for step in steps):
        yield "allow_downtime"


def warn_of_standbys(module: AnsibleModule, name: str) -> None:
    """Warn about each standby of the hierarchy that is not ready."""
    for report in kage.run(module, "ready", name, codes=(kage.OK, kage.REFUSED)).documents:
        for standby in (standby for view in report for standby in view["standbys"] if not standby["ready"]):
            module.warn(f"{name}: {kage.describe_standby(standby)}")


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "name": {"type": "str", "required": True},
            "units": {"type": "list", "elements": "str", "required": True},
            "has_data": {"type": "bool", "required": True},
            "options": {"type": "dict", "default": {}},
            "allow_downtime": {"type": "bool", "default": False},
            "allow_erase": {"type": "bool", "default": False},
            "allow_degraded": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    name = module.params["name"]
    options = read_options(module)
    if (status := kage.read_status(module)) is None:
        module.fail_json(msg="The agent does not respond. `journalctl --unit kagemusha` shows why.")
    view = next((view for view in status["hierarchies"] if view["name"] == name), {})
    kits = {resource["kit"] for resource in view.get("resources", ())}
    # An interrupted move leaves only the storage, whose owner may not be the host with the data.
    owner = view.get("owner") if kits - STORAGE_KITS else None
    if not (owner == status["node"] if owner else module.params["has_data"]):
        module.exit_json(changed=False)
    absent = kage.find_absent_nodes(status)
    if absent and kits - STORAGE_KITS and module.params["allow_degraded"]:
        module.warn(f"The options of {name} were not checked, because {', '.join(absent)} is not reachable.")
        module.exit_json(changed=False)

    options = resolve_flags(options, list_flags(module))
    if "ip" in kits and (options.get("no_vip") or options.get("no_route" if "route" in kits else "route")):
        module.warn(f"{name} keeps its virtual IP address and route as they are. Use `kage config edit`.")
    if options.get("mirror"):  # Without this option, a dry run expects that an operator will confirm.
        options = {"erase_unrecognised": "", **options}
    fixed = [key for key, kit in KITS_BY_FIXED_OPTION.items() if kit in kits]
    options, plan = make_plan(module, options, fixed)
    if not (steps := [step for step in plan["steps"] if not step["done"]]):
        warn_of_standbys(module, name)
        module.exit_json(changed=False)
    text = "\n".join(
        [plan["plan"], *(f"{item['mark']} {item['summary']}\n{item['detail']}".strip() for item in steps)]
    )
    if missing := [need for need in find_needs(steps, options, kits) if not module.params[need]]:
        variables = " ".join(f"-e kagemusha_{need}=true" for need in missing)
        module.fail_json(msg=f"Nothing was changed. To accept this plan, add `{variables}`.\n{text}")
    if not module.check_mode:
        text = "\n".join([text, *apply_plan(module, options)])
    module.exit_json(changed=True, msg=text, diff={"prepared": text})


if __name__ == "__main__":
    main()
