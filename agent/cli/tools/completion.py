"""`kage completion bash | zsh`: a script that completes verbs, options and names, made from the parser.

Verbs and options stand in the script; names are asked of the running agent, within `ASK_S` or not at all.
"""

from __future__ import annotations

import shlex
import sys
from argparse import Action, Namespace
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.cli import names
from agent.cli.parser import SOCKET, build_parser
from agent.cli.parser.introspection import shared_options, verbs
from agent.cli.ui.terminal import print_text

ASK_S = 0.2
KINDS = {  # of values, by what stands for them in the help; those of other kinds can't be completed
    "NODE": "@nodes",
    "NODE,…": "@nodes",
    "NAME": "@hierarchies",
    "TAG": "@resources",
    "FILE": "@files",
    "PATH": "@files",
    "DIR": "@files",
}
SCRIPT = r"""
# Completes `kage`. Made by `kage completion {shell}`.

# Of one verb: its options (those with = take a value), what their values may be, and its arguments in order.
_kage_verb() {{
    case $1 in
{cases}
    *) flags= kinds= args= ;;
    esac
}}

_kage_names() {{
    timeout {ask_s} {python} -I -S {program} "${{KAGE_SOCKET:-{socket}}}" "$1" 2>/dev/null
}}

# Candidates for the last of the words after `kage`, one a line; @files stands for all files.
_kage_candidates() {{
    local verb= flags= kinds= args= wants= word= each=
    _kage_verb ''
    while [ $# -gt 1 ]; do
        word=$1
        shift
        case $word in
        =) continue ;; # bash parts --node=db-01
        -*)
            wants=
            case " $flags " in *" $word= "*) wants=$word ;; esac
            continue
            ;;
        esac
        if [ -n "$wants" ]; then
            wants=
        elif [ "${{args#+}}" != "$args" ]; then
            verb="${{verb:+$verb }}$word"
            _kage_verb "$verb"
        else
            case $args in *' '*) args=${{args#* }} ;; *) args= ;; esac
        fi
    done
    case $1 in
    --*=*) wants=${{1%%=*}} ;;
    -*)
        printf '%s\n' $flags
        return
        ;;
    esac
    if [ -n "$wants" ]; then
        args=
        for each in $kinds; do
            case $each in "$wants:"*) args=${{each#*:}} ;; esac
        done
    fi
    for each in $(printf %s "${{args%% *}}" | tr +, '  '); do
        case $each in
        -) ;;
        @files) echo @files ;;
        @*) _kage_names "${{each#@}}" ;;
        *) printf '%s\n' "$each" ;;
        esac
    done
}}
"""
BASH = r"""
_kage() {
    local word=${COMP_WORDS[COMP_CWORD]} found each IFS=$' \t\n'
    found=$(_kage_candidates "${COMP_WORDS[@]:1:COMP_CWORD}")
    [ "$word" != = ] || word=
    COMPREPLY=()
    if [ "$found" = @files ]; then
        compopt -o filenames 2>/dev/null
        mapfile -t COMPREPLY < <(compgen -f -- "$word")
        return
    fi
    while read -r each; do
        [[ -z $each || $each != "$word"* ]] || COMPREPLY+=("$each")
    done <<<"$found"
    case ${COMPREPLY[0]-} in *=) compopt -o nospace 2>/dev/null ;; esac
}
complete -F _kage kage
"""
ZSH = r"""
_kage() {
    local -a typed=("${(@)words[2,CURRENT]}") with without
    local found
    found=$(emulate -L sh; _kage_candidates "${typed[@]}")
    [[ $PREFIX != --*=* ]] || compset -P '*='
    if [[ $found = @files ]]; then
        _files
        return
    fi
    with=(${(M)${(f)found}:#*=}) without=(${${(f)found}:#*=})
    compadd -S '' -a with
    compadd -a without
}
if [[ ${funcstack[1]-} = _kage ]]; then # loaded by compinit when it is first wanted
    _kage "$@"
else
    compdef _kage kage
fi
"""


def show_script(options: Namespace) -> int:
    """Print the script for the Python and the place that this `kage` runs from."""
    text = script(options.shell, sys.executable, Path(names.__file__))
    return print_text(text, json=options.json)


def script(shell: str, python: str, program: Path) -> str:
    """The script of that shell; when a name is wanted, `python` runs `program`: agent/cli/names.py."""
    common = SCRIPT.format(
        shell=shell,
        cases="\n".join(_cases()),
        ask_s=ASK_S,
        python=shlex.quote(python),
        program=shlex.quote(str(program)),
        socket=SOCKET,
    )
    return common.lstrip() + BASH if shell == "bash" else f"#compdef kage\n{common}{ZSH}"


def _cases() -> Iterator[str]:
    """A line of `_kage_verb` for `kage` itself and for each verb."""
    parser = build_parser()
    everywhere, found = shared_options(parser), list(verbs(parser))
    yield _case("", everywhere, [each.name for each in found if " " not in each.name], ())
    for verb in found:
        yield _case(verb.name, (*verb.options, *everywhere), verb.actions, verb.arguments)


def _case(name: str, options: Iterable[Action], actions: Iterable[str], arguments: Iterable[Action]) -> str:
    """`actions` are words that lead to another line."""
    flags = [f"{each.option_strings[-1]}{'' if each.nargs == 0 else '='}" for each in options]
    kinds = [f"{each.option_strings[-1]}:{kind}" for each in options if (kind := _kind(each, name))]
    args = "".join(f"+{each}" for each in actions) or " ".join(_kind(each, name) or "-" for each in arguments)
    return f"    '{name}') flags='{' '.join(flags)}' kinds='{' '.join(kinds)}' args='{args}' ;;"


def _kind(action: Action, verb: str) -> str:
    """What its value may be: one of KINDS, or words."""
    if action.choices:
        return ",".join(map(str, action.choices))
    kind = KINDS.get(str(action.metavar), "")
    return "@mirrors" if kind == "@resources" and verb.startswith("mirror ") else kind
