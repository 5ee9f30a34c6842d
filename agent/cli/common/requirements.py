"""The requirements of each subcommand on the host, which are checked before its module is imported."""

from agent.system import support

# Each entry is the beginning of a handler's "module:function" string.
PORTABLE = (
    *("procedures.aws:", "lab.check:", "setup.check:", "setup.import_lifekeeper:"),
    *("tools.completion:", "tools.help:", "tools.iam_policy:", "tools.kit:", "tools.kit_new:"),
    *("tools.offline:make_key", "tools.offline:replay_journal", "tools.offline:show_version"),
)
NEED_CIPHERS = (
    *("procedures.init:", "procedures.invite:", "procedures.join:"),
    *("demo.command:", "tools.offline:run_agent"),
)


def unmet_requirement(handler: str) -> str:
    """Return one line that says why a subcommand cannot run on this host, or "" if it can."""
    if not support.IS_LINUX and not handler.startswith(PORTABLE):
        return "this subcommand needs Linux; run it on a Linux host, such as a node of the cluster"
    if handler.startswith(NEED_CIPHERS) and not support.has_ciphers():
        return f"{support.CIPHER_PROBLEM}; {support.CIPHER_REMEDY}"
    return ""
