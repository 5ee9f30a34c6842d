"""`kage ready --diff`, `--copy` and `--accept`: resolve differences in the standbys' configuration files."""

import difflib
import re
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from agent.api.client import AgentClient
from agent.api.lookup import require_hierarchy
from agent.api.reports import HierarchyView
from agent.api.requests.files import FileReport, FileRequest, copy_rank
from agent.cli.show.needs import show_needs
from agent.cli.show.ready import await_ready, show_ready
from agent.i18n import in_english
from agent.readiness.comparison.directions import describe_cause, describe_commands
from agent.readiness.files.descriptions import describe_difference
from agent.system.text import shell_word
from agent.terminal import exits
from agent.terminal.config_files import StandbyFile, describe_unmatched, find_differences, with_link_targets
from agent.terminal.output import confirm_by_typing, print_error, print_json, print_line
lazy from agent.cli.setup.config import apply_config_text, read_change_options
lazy from agent.config.load import digest_of
lazy from agent.config.toml.editor import ConfigEditError, TomlEditor


def run_ready(options: Namespace) -> int:
    """Run `kage ready` with or without one of the options for files."""
    if options.force and options.copy is None:
        print_error("--force needs --copy", "use `kage ready NAME --copy FILE --force`")
        return exits.USAGE
    if options.source and options.copy is None:
        print_error("--from needs --copy", "use `kage ready NAME --copy FILE --from NODE`")
        return exits.USAGE
    if not (options.list or options.diff or options.accept or options.copy is not None):
        return await_ready(options) if options.wait or options.wait_in_sync else show_ready(options)
    client = AgentClient(options.socket)
    status = client.status()
    if options.name is None and len(status.hierarchies) != 1:
        print_error("name the hierarchy, as in `kage ready NAME --diff`", "`kage status` lists them")
        return exits.USAGE
    hierarchy = require_hierarchy(status, options.name or status.hierarchies[0].name)
    if options.list:
        return show_needs(options, client, hierarchy)
    if options.accept:
        return _accept(options, client, hierarchy)
    return (_show if options.diff else _copy)(options, client, hierarchy)


def _show(options: Namespace, client: AgentClient, hierarchy: HierarchyView) -> int:
    found, errors = find_differences(client, hierarchy)
    found = [file for file in found if not file.is_own_certificate]
    files = [file for file in found if file.difference.is_checked or not file.is_surveyed]
    others = [file for file in found if file.is_surveyed and not file.difference.is_checked]
    if options.json:
        rows = [_row(file) | {"diff": _diff(client, file)} for file in files]
        print_json({"files": rows, "other_files": list(map(_row, others)), "errors": errors})
    elif files:
        _print_diffs(client, files)
        print_line(
            f"To make the standbys like {hierarchy.owner}: kage ready {hierarchy.name} --copy [FILE ...]"
        )
        for node in dict.fromkeys(file.node for file in files if file.change.needs_override):
            print_line(
                f"To keep the changes that {node} has: kage ready {hierarchy.name} --copy --from {node}"
            )
        print_line(f"To keep a difference: kage ready {hierarchy.name} --accept FILE[:SETTING]")
    elif not errors:
        print_line("No compared file differs.")
    if others and not options.json:
        print_line(
            f"These other files differ. `kage ready {hierarchy.name} --copy FILE` shows one, and asks:"
        )
        print_line("\n".join(f"  {file.node}: {describe_difference(file.difference)}" for file in others))
    for error in errors:
        print_error(error)
    return exits.REFUSED if files or errors else exits.OK


def _copy(options: Namespace, client: AgentClient, hierarchy: HierarchyView) -> int:
    if options.json and not options.yes:
        print_error("--copy cannot ask for confirmation with --json", "add --yes")
        return exits.USAGE
    if options.source not in {None, *hierarchy.nodes}:
        print_error(
            f"{options.source} is not a node of {hierarchy.name}", f"use {' or '.join(hierarchy.nodes)}"
        )
        return exits.USAGE
    is_reversed = options.source not in {None, hierarchy.owner}
    files, errors = _choose(options, *_find_candidates(options, client, hierarchy))
    if options.source is None:
        errors += [_describe_refusal(file, hierarchy) for file in files if file.change.needs_override]
        files = [file for file in files if not file.change.needs_override]
    if not (is_reversed or options.force):
        held = _find_held_standbys(client, hierarchy, files)
        errors += held.values()
        files = [file for file in files if file.node not in held]
    if files and not options.yes:
        _print_diffs(client, files, are_named=True, is_reversed=is_reversed)
        goal = (
            f"{hierarchy.owner} is like {options.source}"
            if is_reversed
            else f"the standbys are like {hierarchy.owner}"
        )
        warning = f"These files will be replaced or removed, so that {goal}."
        if not confirm_by_typing(hierarchy.name, warning):
            print_error("cancelled; nothing was changed", "add --yes to copy without confirmation")
            return exits.REFUSED
    return _copy_chosen(options, client, hierarchy, files, errors=errors)


def _find_held_standbys(
    client: AgentClient, hierarchy: HierarchyView, files: Sequence[StandbyFile]
) -> dict[str, str]:
    """Return the reason for each standby on which its `files` may not work.

    Such a standby gets none of them, because no node has run with only a part of a change.
    """
    held = dict[str, str]()
    for node in dict.fromkeys(file.node for file in files):
        paths = [file.difference.path for file in files if file.node == node and file.difference.on_owner]
        report = (
            client.files(node, FileRequest("test", hierarchy.name, paths=paths)) if paths else FileReport()
        )
        if reason := report.obstacle or (report.error and f"the files cannot be tested: {report.error}"):
            held[node] = (
                f"nothing was copied to {node}, because {reason}; `--force` copies the files as they are"
            )
    return held


def _copy_chosen(
    options: Namespace,
    client: AgentClient,
    hierarchy: HierarchyView,
    files: list[StandbyFile],
    *,
    errors: list[str],
) -> int:
    is_reversed = options.source not in {None, hierarchy.owner}
    rows = []
    for file in files:
        path = file.difference.path
        target = str(hierarchy.owner) if is_reversed else file.node
        report = file.copy_back(client) if is_reversed else file.copy(client, overrides=bool(options.source))
        if report.error:
            errors.append(f"cannot copy {path} to {target}: {report.error}")
            continue
        rows.append(_row(file) | {"node": target, "backup": report.backup})
        if not options.json:
            backup = f" (backup: {report.backup})" if report.backup else ""
            exists = file.difference.on_standby if is_reversed else file.difference.on_owner
            print_line(f"{target}: {'copied' if exists else 'removed'} {path}{backup}")
    if options.json:
        print_json({"files": rows, "errors": errors})
    elif not (files or errors):
        print_line("Nothing needs to be copied.")
    elif rows and is_reversed:
        print_line(f"Reload or restart the application on {hierarchy.owner}, so that it uses these files.")
    for error in errors:
        print_error(error)
    return exits.REFUSED if errors else exits.OK


def _find_candidates(
    options: Namespace, client: AgentClient, hierarchy: HierarchyView
) -> tuple[list[StandbyFile], list[str]]:
    """Return the differing files in the order of the requested copy, and the errors of the comparison.

    The targets of named links are added to the named files. Unless a file is named, a standby
    supplies it only if it has a change that was made on an owner.
    """
    if options.source in {None, hierarchy.owner}:
        found, errors = find_differences(client, hierarchy)
        options.copy = with_link_targets(
            options.copy, [(file.difference.path, file.difference.on_owner) for file in found]
        )
        return found, errors
    found, errors = find_differences(client, hierarchy, only=options.source)
    options.copy = with_link_targets(
        options.copy, [(file.difference.path, file.difference.on_standby) for file in found]
    )
    files = [file for file in found if file.change.needs_override or file.difference.path in options.copy]
    return sorted(
        files, key=lambda file: copy_rank(file.difference.on_standby, file.difference.on_owner)
    ), errors


def _describe_refusal(file: StandbyFile, hierarchy: HierarchyView) -> str:
    path = file.difference.path
    commands = describe_commands(
        file.change, file.hierarchy, [path], owner=str(hierarchy.owner), standby=file.node
    )
    return f"{path} was not copied to {file.node}, because {_describe_cause(file)}; {commands}"


def _describe_cause(file: StandbyFile) -> str:
    return in_english(describe_cause(file.change, "the owner", file.node) or "")


def _describe(file: StandbyFile) -> str:
    return "; ".join(filter(None, (describe_difference(file.difference), _describe_cause(file))))


def _choose(
    options: Namespace, files: list[StandbyFile], errors: list[str]
) -> tuple[list[StandbyFile], list[str]]:
    """Return the files that the operator has selected, and `errors` with those of the selection."""
    for path in options.copy:
        below = [file for file in files if Path(file.difference.path).is_relative_to(path)]
        if withheld := [file for file in below if not file.is_among(options.copy)]:
            print_error(
                f"{len(withheld)} file(s) in {path} may be of another service, and are skipped",
                "`--diff` lists them; name each one that you want to copy",
            )
        elif not errors and not below:
            print_error(
                f"{path} is the same on every node, or is not compared", "`compare` can list more files"
            )
    selected = [file for file in files if file.is_among(options.copy or ["/"])]
    errors = errors + [
        f"{file.difference.path} was not copied to {file.node}: name it after --copy"
        for file in files
        if file.is_surveyed and file.difference.is_checked and file not in selected
        if any(map(Path(file.difference.path).is_relative_to, options.copy or ["/"]))
    ]
    # A certificate without its key would keep the application from starting.
    withheld = [file for file in selected if _is_pem(file) and file.difference.path not in options.copy]
    return [file for file in selected if file not in withheld], errors + [
        f"{file.difference.path} was not copied to {file.node}, because it contains a certificate or a key; "
        "name it after --copy, and name a server's certificate together with its key"
        for file in withheld
    ]


def _accept(options: Namespace, client: AgentClient, hierarchy: HierarchyView) -> int:
    before, name = client.config().text, hierarchy.name
    try:
        editor = TomlEditor(before)
        known = editor.values["hierarchy"][name].get("may_differ", ())
        added = [entry for entry in dict.fromkeys(options.accept) if entry not in known]
        editor.set_list(("hierarchy", name, "may_differ"), [*known, *added])
        text = editor.text()
    except ConfigEditError as error:
        print_error(str(error), "set `may_differ` with `kage config edit`")
        return exits.REFUSED
    # A finding may name a path that only a standby or a container has.
    findings = " ".join(text for node in hierarchy.nodes.values() for text in node.shortfalls)
    unnamed = [entry for entry in added if not re.search(rf"{re.escape(entry)}(?![\w/-]|\.\w)", findings)]
    if any(describe_unmatched(unnamed)):  # The comparison is slow, and only finds files of other nodes.
        differing = [file.difference.path for file in find_differences(client, hierarchy)[0]]
        for warning in describe_unmatched(unnamed, differing):
            print_error(f"warning: {warning}", "`kage config edit` can remove the entry from `may_differ`")
    code = apply_config_text(read_change_options(options), text, digest_of(before))
    if code == exits.OK and added and not options.json:
        print_line(f"Added {', '.join(added)} to `may_differ` of {name}. `kage config edit` can undo that.")
    return code


def _row(file: StandbyFile) -> dict[str, str]:
    problem = describe_difference(file.difference)
    return {"node": file.node, "path": file.difference.path, "problem": problem, "change": file.change.value}


def _print_diffs(
    client: AgentClient, files: Sequence[StandbyFile], *, are_named: bool = False, is_reversed: bool = False
) -> None:
    for file in files:
        diff = _diff(client, file, is_named=are_named, is_reversed=is_reversed)
        text = f"{file.node}: {_describe(file)}\n{diff}"
        print_line(text.expandtabs().rstrip("\n") + "\n")


def _diff(
    client: AgentClient, file: StandbyFile, *, is_named: bool = False, is_reversed: bool = False
) -> str:
    """Return the change that a copy would make as a unified diff, or the reason why it is not shown."""
    if _is_pem(file):
        return "(Certificates and private keys are not shown.)"
    if file.is_surveyed and not is_named:
        command = f"kage ready {file.hierarchy} --copy {shell_word(file.difference.path)}"
        return f"(`{command}` shows the contents, and asks before it copies them.)"
    report = client.files(file.node, FileRequest("read", file.hierarchy, file.difference))
    if report.error:
        return f"(The contents are not shown: {report.error}.)"
    if b"\0" in report.before + report.after:
        return "(Binary files are not shown.)"
    before, after = (
        text.decode(errors="backslashreplace").splitlines() for text in (report.before, report.after)
    )
    if before == after and report.before != report.after:
        return "(Only the line endings differ.)"
    if is_reversed:
        return "\n".join(difflib.unified_diff(after, before, "owner", file.node, n=1, lineterm=""))
    return "\n".join(difflib.unified_diff(before, after, file.node, "owner", n=1, lineterm=""))


def _is_pem(file: StandbyFile) -> bool:
    return any(state and state.is_pem for state in (file.difference.on_owner, file.difference.on_standby))
