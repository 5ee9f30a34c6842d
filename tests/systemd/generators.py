"""The generators of systemd that test hosts do without, because each `daemon-reload` would start them all.

Those for fstab, init scripts and PostgreSQL remain, because the product works with their units.
"""

_UNUSED = (
    *("cryptsetup", "debug", "getty", "gpt-auto", "hibernate-resume"),
    *("integritysetup", "rc-local", "run", "system-update", "veritysetup"),
)


def mask_generators(directory: str) -> str:
    """Return a shell script that masks the unused generators. `directory` is a test host's /etc or /run."""
    masks = f"{directory}/systemd/system-generators"
    links = (f'ln -s /dev/null "{masks}/systemd-{name}-generator"' for name in _UNUSED)
    return "\n".join([f'mkdir -p "{masks}"', *links])
