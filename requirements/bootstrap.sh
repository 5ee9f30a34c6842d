#!/bin/sh
# Prepare a fresh host for Makefile targets: `requirements/bootstrap.sh [TARGET...]`.
# Without arguments, prepare it for all targets.
#
# Every target needs Python 3.15. The target `python` fetches the pinned one into .python, and so does `packages` if the
# host has none. For these two, this script installs the missing tools if run as root, and otherwise reports them all at
# once. It then runs prepare.py, which installs the dependencies that needs.toml lists for each target.
set -eu
cd "$(dirname "$0")/.."
targets=" $* "

has() {
    command -v "$1" >/dev/null
}

is_target() {
    case $targets in *" $1 "*) ;; *) return 1 ;; esac
}

# Print the first of the programs $2... that can create virtual environments, and whose minor version passes the test $1.
find_python() {
    condition=$1
    shift
    for program; do
        if "$program" -c "import ensurepip, sys; sys.exit(not sys.version_info[1] $condition)" 2>/dev/null; then
            echo "$program"
            return
        fi
    done
}

find_pythons() {
    python=$(find_python "== 15" python3.15 python3 .python/bin/python3.15)
    if is_target python || { is_target packages && [ -z "$python" ]; }; then
        must_fetch=true
        # The conda client that fetches the interpreter runs on this one.
        fetcher=$(find_python ">= 10" python3 python3.14 python3.13 python3.12 python3.11)
    else
        must_fetch=false
    fi
}

# Print the packages that this host lacks, each after a space.
list_missing() {
    if $must_fetch && [ -z "$fetcher" ]; then
        # RHEL 9 and Amazon Linux 2023 have 3.9 as python3. RHEL 10's python3 is new enough.
        if has dnf; then printf ' python3.11'; else printf ' python3-venv'; fi
    fi
    is_target packages || return 0
    # The build takes its timestamp from the last commit, unless it is given one.
    has git || [ ! -e .git ] || [ -n "${SOURCE_DATE_EPOCH-}" ] || printf ' git'
    has make || printf ' make'
    has eu-strip || printf ' elfutils'
    has dpkg-deb || has rpmbuild || ! has dnf || printf ' rpm-build'
}

install_missing() {
    echo "setup: installing$missing"
    { has dnf || apt-get update -qq; } && DEBIAN_FRONTEND=noninteractive $install $missing >/dev/null
}

fetch_python() {
    echo "setup: fetching Python 3.15 into .python"
    "$fetcher" -m venv --clear build/conda
    PIP_USER=0 build/conda/bin/python -m pip --disable-pip-version-check --quiet --retries 2 install \
        --no-deps --require-hashes --only-binary :all: --requirement requirements/conda.lock
    build/conda/bin/python -B requirements/interpreter.py .python
    python=.python/bin/python3.15
}

if has dnf; then
    install="dnf install -y"
    advice="sudo $install"
else
    install="apt-get install -y --no-install-recommends"
    advice="sudo apt-get update && sudo $install" # A new instance has no package index.
fi
find_pythons
missing=$(list_missing)
if [ -n "$missing" ] && [ "$(id -u)" = 0 ] && has "${install%% *}" && install_missing; then
    find_pythons
    missing=$(list_missing)
fi
if [ -n "$missing" ]; then
    echo "setup: packages are missing; install them with: $advice$missing" >&2
    exit 1
fi
! $must_fetch || fetch_python
if is_target python; then
    echo "setup: Python 3.15 is $python"
elif [ -n "$python" ]; then
    exec "$python" -B requirements/prepare.py "$@"
else
    found=$(python3 -V 2>/dev/null || echo missing)
    echo "setup: Python 3.15 with its venv module is needed, but python3 is $found, so run \`make python\` to fetch it." >&2
    exit 1
fi
