#!/bin/sh
# Regenerate the lock files from pyproject.toml, with exact versions and hashes for Python 3.11 and later.
#   runtime.lock    the agent's runtime dependencies
#   dev.lock        the runtime dependencies and all dependency groups
#   GROUP.lock      one dependency group at the versions of dev.lock, for the targets in needs.toml
#   systemd.lock    systemd-python, which is built from source
#   installer.lock  uv, which installs all other lock files
#   checkov.lock    checkov, which has a separate environment
#   ansible.lock    ansible-core and ansible-lint, likewise
set -eu
cd "$(dirname "$0")/.."
compile() {
    out=$1
    shift
    .venv/bin/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes \
        --no-emit-index-url --custom-compile-command "make lock" "$@" --output-file "requirements/$out"
}
compile runtime.lock pyproject.toml "$@"
compile dev.lock pyproject.toml --group dev --constraint requirements/runtime.lock "$@"
for group in build aws lint test browser docs release; do
    compile "$group.lock" --group "$group" --constraint requirements/dev.lock --no-annotate
done
echo "uv>=0.14" | compile installer.lock - "$@"
echo "systemd-python>=235" | compile systemd.lock - "$@"
compile checkov.lock requirements/checkov.in "$@"
compile ansible.lock requirements/ansible.in "$@"
