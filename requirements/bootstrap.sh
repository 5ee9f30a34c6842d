#!/bin/sh
# Prepare a fresh Debian 12 or Ubuntu 24.04 host for Makefile targets: `requirements/bootstrap.sh [TARGET...]`.
# Without arguments, prepare it for all targets.
#
# This script finds Python >= 3.11, or installs it if run as root, and then runs prepare.py. needs.toml lists the
# dependencies of each target.
set -eu
cd "$(dirname "$0")/.."

for try in first second; do
    # Prefer the system's Python if it can create virtual environments. It is an optimised build, and other builds
    # often take 50% longer.
    for python in /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11; do
        if "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null &&
            { [ "$python" != /usr/bin/python3 ] || "$python" -c 'import ensurepip' 2>/dev/null; }; then
            exec "$python" -B requirements/prepare.py "$@"
        fi
    done
    [ $try = first ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || break
    echo "setup: installing python3"
    { apt-get update -qq && apt-get install -y -qq --no-install-recommends python3; } >/dev/null || break
done
echo "setup: Python 3.11 or newer is needed, and python3 is $(python3 -V 2>/dev/null || echo missing);" \
    "Debian 12 and Ubuntu 24.04 provide it: sudo apt-get install -y python3" >&2
exit 1
