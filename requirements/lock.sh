#!/bin/sh
# Regenerate the lock files from pyproject.toml, with exact versions and hashes for Python 3.15.
#   runtime.lock    the agent's runtime dependencies
#   dev.lock        the runtime dependencies and all dependency groups
#   GROUP.lock      one dependency group at the versions of dev.lock, for the targets in needs.toml
#   lowest.lock     the runtime dependencies and the extras `mock` and `test`, at the lowest versions admitted
#   systemd.lock    systemd-python, which is built from source
#   installer.lock  uv, which installs all other lock files
#   ansible.lock    ansible-core and ansible-lint, which have a separate environment
#   checkov.lock    checkov, likewise
set -eu
cd "$(dirname "$0")/.."
python=3.15
compile() {
    out=$1
    shift
    .venv/bin/uv pip compile --quiet --universal --python-version "$python" --generate-hashes \
        --no-emit-index-url --custom-compile-command "make lock" "$@" --output-file "requirements/$out"
}
compile runtime.lock pyproject.toml "$@"
compile dev.lock pyproject.toml --group dev --constraint requirements/runtime.lock "$@"
for group in build aws lint test browser docs conda release; do
    compile "$group.lock" --group "$group" --constraint requirements/dev.lock --no-annotate
done
# boto3 is a thin layer over botocore, which has the models of the APIs, so both get boto3's lowest version.
sed -n 's/^ *"boto3\(>=.*\)",$/botocore\1/p' pyproject.toml |
    compile lowest.lock pyproject.toml - --extra test --resolution lowest-direct --no-annotate "$@"
echo "uv>=0.14" | compile installer.lock - "$@"
echo "systemd-python>=235" | compile systemd.lock - "$@"
compile ansible.lock requirements/ansible.in "$@"
python=3.11 # checkov runs on Debian's own Python, because its dependency orjson has no wheel for 3.15.
compile checkov.lock requirements/checkov.in "$@"
