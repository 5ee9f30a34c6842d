"""Kagemusha: a high-availability cluster agent that keeps services running on a small group of hosts."""


def version() -> str:
    """Return the installed version of Kagemusha, or "0+unknown" in a source tree that is not installed.

    The version is determined at build time. An editable installation reports the version at the time
    of `make setup`.
    """
    from importlib.metadata import PackageNotFoundError  # noqa: PLC0415 (takes 40 ms and is rarely needed)
    from importlib.metadata import version as installed  # noqa: PLC0415

    try:
        return installed("kagemusha")
    except PackageNotFoundError:
        return "0+unknown"
