"""Determines which commands of a shell script can run, given the exit statuses that each command can have.

This is an abstract interpretation of lists, pipelines, conditions and functions. It runs nothing.

Invariants:
- Any text is accepted, and the work is bounded. Syntax that is not understood makes no command unreachable.
- Each function that is called is interpreted at least once. Beyond the bounds, that happens at the end.
- A loop or a `case` may be skipped, so an `exit` in it does not end the script.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence

# The exit statuses that a command can have, with True for success. It has none if it is never completed.
Outcomes = frozenset[bool]
ANY: Outcomes = frozenset({True, False})
FAILS: Outcomes = frozenset({False})
NEVER: Outcomes = frozenset()

MAX_DEPTH = 40
MAX_CALLS = 200
_TOKEN = re.compile(
    r"""\#[^\n]*|\\\n|&&|\|\||;;|(?:\\.|'[^']*'|"(?:\\.|[^"\\])*+"|`[^`]*`|\$\((?:[^()]|\([^()]*\))*+\)"""
    r"""|[<>]&|&>|[^\s;&|()\\])++|[;&|()\n]""",
    re.DOTALL,
)
_HERE_DOCUMENT = re.compile(r"""(?<!<)<<-?[ \t]*["'\\]?([A-Za-z_]\w*)["']?""")
_SEPARATORS = frozenset({";", ";;", "&", "\n"})
_OPERATORS = _SEPARATORS | {"&&", "||", "|", "(", ")"}
_LOOP_ENDS = {"for": "done", "while": "done", "until": "done", "case": "esac"}
_END = ""


def interpret(text: str, execute: Callable[[Sequence[str]], Outcomes]) -> Outcomes:
    """Pass the words of each reachable command to `execute`, and return the outcomes of the whole script."""
    interpreter = _Interpreter(text, execute)
    outcomes = interpreter.run_subshell(())
    interpreter.run_deferred()
    return outcomes


class _Interpreter:
    """A recursive descent parser. Each method parses one construct, and executes it if `is_reached`."""

    def __init__(self, text: str, execute: Callable[[Sequence[str]], Outcomes]) -> None:
        tokens = (found[0] for found in _TOKEN.finditer("\n".join(_inline_here_documents(text))))
        self._tokens = [token for token in tokens if not token.startswith(("#", "\\\n"))]
        self._execute = execute
        self._position = 0
        self._depth = 0
        self._calls = 0
        self._functions = dict[str, int]()  # The position of each body.
        self._deferred = list[str]()  # The functions whose calls have exceeded a bound.
        self._exits = {"exit": NEVER, "return": NEVER}  # The outcomes with which these commands were reached.
        self._exits_on_error = bool(re.match(r"#!\S+ -\w*e", text))

    def run_subshell(self, ends: Collection[str], *, is_reached: bool = True) -> Outcomes:
        """Parse commands up to one of `ends`, beyond which `exit` has no effect."""
        outer = self._exits["exit"]
        self._exits["exit"] = NEVER
        outcomes = self._sequence(ends, is_reached) | self._exits["exit"]
        self._exits["exit"] = outer
        return outcomes

    def run_deferred(self) -> None:
        """Interpret each function whose call has exceeded a bound."""
        for name in self._deferred:  # The list grows, but has each function only once.
            self._run_function(name)

    def _peek(self, offset: int = 0) -> str:
        position = self._position + offset
        return self._tokens[position] if position < len(self._tokens) else _END

    def _accept(self, *tokens: str) -> str:
        """Consume and return the next token if it is one of `tokens`, or else return ""."""
        if (token := self._peek()) not in tokens:
            return ""
        self._position += 1
        return token

    def _skip_line_breaks(self) -> None:
        while self._accept("\n"):
            pass

    def _sequence(self, ends: Collection[str], is_reached: bool, *, is_test: bool = False) -> Outcomes:
        outcomes = ANY if is_reached else NEVER
        while (token := self._peek()) not in ends and token != _END:
            if token in _OPERATORS - {"("}:
                self._position += 1
                if is_reached and token in {";;", "&"}:
                    outcomes = ANY
            else:
                outcomes = self._and_or(bool(outcomes), is_test=is_test)
        return outcomes

    def _and_or(self, is_reached: bool, *, is_test: bool) -> Outcomes:
        is_negated = self._peek() == "!"
        outcomes = self._pipeline(is_reached)
        if self._exits_on_error and not (is_test or is_negated) and self._peek() not in {"&&", "||"}:
            self._exits["exit"] |= outcomes & FAILS
            return outcomes - FAILS
        while operator := self._accept("&&", "||"):
            self._skip_line_breaks()
            needed = operator == "&&"
            outcomes = outcomes - {needed} | self._pipeline(needed in outcomes)
        return outcomes

    def _pipeline(self, is_reached: bool) -> Outcomes:
        is_negated = bool(self._accept("!"))
        outcomes = self._command(is_reached)
        while self._accept("|"):
            self._skip_line_breaks()
            outcomes = self._command(is_reached)
        return frozenset(outcome != is_negated for outcome in outcomes)

    def _command(self, is_reached: bool) -> Outcomes:
        self._depth += 1
        outcomes = self._compound(is_reached) if self._depth < MAX_DEPTH else None
        if outcomes is None:
            outcomes = self._simple(is_reached)
        else:
            while self._peek().lstrip("0123456789&").startswith(("<", ">")):  # The block is redirected.
                self._simple(is_reached)
        self._depth -= 1
        return outcomes

    def _compound(self, is_reached: bool) -> Outcomes | None:
        """Parse a compound command or the definition of a function. Return None if there is neither."""
        unknown = ANY if is_reached else NEVER
        if self._accept("("):
            outcomes = self.run_subshell({")"}, is_reached=is_reached)
            self._accept(")")
        elif self._accept("{"):
            outcomes = self._sequence({"}"}, is_reached)
            self._accept("}")
        elif self._accept("if"):
            outcomes = self._conditional(is_reached)
        elif keyword := self._accept(*_LOOP_ENDS):
            self._sequence({_LOOP_ENDS[keyword]}, is_reached, is_test=True)
            self._accept(_LOOP_ENDS[keyword])
            outcomes = unknown
        elif self._accept("function") or (self._peek(1), self._peek(2)) == ("(", ")"):
            self._define()
            outcomes = unknown
        else:
            return None
        return outcomes

    def _conditional(self, is_reached: bool) -> Outcomes:
        outcomes = NEVER
        keyword = "if"
        while keyword in {"if", "elif"}:
            test = self._sequence({"then"}, is_reached, is_test=True)
            self._accept("then")
            outcomes |= self._sequence({"elif", "else", "fi"}, True in test)
            is_reached = False in test
            keyword = self._accept("elif", "else")
        outcomes |= self._sequence({"fi"}, is_reached)
        self._accept("fi")
        return outcomes

    def _define(self) -> None:
        name = self._peek()
        self._position += 1
        self._accept("(")
        self._accept(")")
        self._skip_line_breaks()
        self._functions[name] = self._position
        self._command(is_reached=False)

    def _call(self, name: str) -> Outcomes:
        self._calls += 1
        if self._calls <= MAX_CALLS and self._depth < MAX_DEPTH // 2:
            return self._run_function(name)
        if name not in self._deferred:
            self._deferred.append(name)
        return ANY

    def _run_function(self, name: str) -> Outcomes:
        position = self._position
        outer = self._exits["return"]
        self._position = self._functions[name]
        self._exits["return"] = NEVER
        outcomes = self._command(is_reached=True) | self._exits["return"]
        self._position = position
        self._exits["return"] = outer
        return outcomes

    def _simple(self, is_reached: bool) -> Outcomes:
        if self._accept("do", "("):  # A parenthesis gets here only beyond MAX_DEPTH.
            return self._pipeline(is_reached) if self._depth < MAX_DEPTH else ANY
        words = list[str]()
        while (token := self._peek()) not in _OPERATORS and token != _END:
            words.append(token)
            self._position += 1
        if not is_reached:
            return NEVER
        match words:
            case []:
                return ANY
            case ["exit" | "return" as command, *status]:
                is_known = bool(status) and status[0].isdecimal()
                self._exits[command] |= {status[0] == "0"} if is_known else ANY
                return NEVER
            case ["set", option, *rest] if (
                re.fullmatch(r"[-+][a-z]*e[a-z]*", option[:20]) or "errexit" in rest
            ):
                self._exits_on_error = option.startswith("-")
        outcomes = self._execute(words)
        for name in sorted(self._functions.keys() & re.findall(r"[\w-]+", " ".join(words))):
            if name != words[0]:  # A trap or a command substitution may call it.
                self._call(name)
        return self._call(words[0]) if words[0] in self._functions else outcomes


def _inline_here_documents(text: str) -> Iterator[str]:
    """Yield the lines of a script, with the text of each here-document as a quoted word of its command."""
    lines = text.split("\n")
    last_numbers = {line.strip(): number for number, line in enumerate(lines)}
    remaining = enumerate(lines)
    for number, line in remaining:
        start = _HERE_DOCUMENT.search(line)
        if start is None or line.lstrip().startswith("#") or last_numbers.get(start[1], 0) <= number:
            yield line
            continue
        document = list[str]()
        for _, content in remaining:
            if content.strip() == start[1]:
                break
            document.append(re.sub(r'["\\]', " ", content))
        yield f'{line[: start.start()]} "{" ".join(document)}" {line[start.end() :]}'
