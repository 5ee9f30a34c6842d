"""Exit codes of `kage`."""

OK = 0
REFUSED = 1
USAGE = 2
NO_AGENT = 3
TIMED_OUT = 4
INTERRUPTED = 130  # 128 + SIGINT
BROKEN_PIPE = 141  # 128 + SIGPIPE

MEANINGS = {  # The source of the exit code tables in docs/reference/cli.md and the man page.
    OK: "success",
    REFUSED: "the command was refused or failed, or a check found problems",
    USAGE: "invalid command line or configuration",
    NO_AGENT: "the agent did not respond; the command may still have been executed",
    TIMED_OUT: "the operation started, but did not complete within `--timeout`",
    INTERRUPTED: "interrupted by Ctrl-C",
    BROKEN_PIPE: "the program that reads the output closed the pipe",
}
