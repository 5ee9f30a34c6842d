"""Build scripts for the wheel, and for the Debian package and the RPM that are made from it.

`python -m packages` (`make packages`) builds all three. Both native packages contain the same file tree (see
`tree.py`): a private Python in /opt/kagemusha, with the libraries of requirements/runtime.lock. An update of
the distribution's Python therefore cannot affect the agent. See docs/decisions/0020-packages.md.
"""
