"""Counts the files that the standbys would compare, before `kage protect` stops anything."""

import errno
from pathlib import Path

from agent.core.text.phrases import message
from agent.executor.starts.data_placement import resolve
from agent.guided.steps import StepError
from agent.protect.standbys.settings_comparison import Subject
from agent.readiness.comparison.links import find_named_paths
from agent.readiness.comparison.usage import classify
from agent.readiness.essentials.code import CodeTree, find_releases, find_served_directories, list_code
from agent.terminal.sentences import Sentence


def require_comparable(subject: Subject) -> None:
    """Raise StepError if the settings or the code exceed a limit, so that no standby could be ready.

    The observation comes later, so each file that the settings name is presumed to be read.
    """
    scope = subject.scope
    entries = subject.compared.paths()
    try:
        settings = scope.expand(entries)
        named = map(resolve, find_named_paths(map(Path, settings)))
        read = {path: False for path in named if path.is_relative_to("/etc") and _is_file(path)}
        scope.expand([*entries, *classify(read, scope).entries])
        for root in {*subject.compared.code_directories(), *find_served_directories(settings)}:
            list_code(CodeTree(str(root), find_releases(root), has_pages=bool(scope.moving)), scope)
    except OSError as error:
        if error.errno == errno.E2BIG:  # The comparison itself reports any other error.
            why = f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)
            text = Sentence(message("mistake-too-many-files", name=subject.hierarchy, why=why))
            cli = "replicate a part of the files with --data, or leave it out with --accept DIRECTORY"
            raise StepError(text, Sentence(message("hint-accept-part"), cli=cli)) from error


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:  # A word may be too long for a file name.
        return False
