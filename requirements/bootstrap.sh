#!/bin/sh
# Prepare a fresh host for Makefile targets: `requirements/bootstrap.sh [TARGET...]`.
# Without arguments, prepare it for all targets.
#
# This script finds Python >= 3.11 and the tools that `make packages` needs. It installs those that are missing if run
# as root, and otherwise reports them all at once. It then runs prepare.py, which installs the dependencies that
# needs.toml lists for each target.
set -eu
cd "$(dirname "$0")/.."

has() {
    command -v "$1" >/dev/null
}

find_python() {
    # Use a Python that is newer than the supported ones only if there is no other, because it may lack wheels.
    for newest in 15 99; do
        # Prefer the version of .python-version, and then the system's Python if it can create virtual environments.
        # That is an optimised build, and other builds often take 50% longer.
        for python in python3.15 /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11; do
            if "$python" -c "import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, $newest))" 2>/dev/null &&
                { [ "$python" != /usr/bin/python3 ] || "$python" -c 'import ensurepip' 2>/dev/null; }; then
                echo "$python"
                return
            fi
        done
    done
}

# Print the package of the Python to install. RHEL 9 has retired Python 3.11, and offers 3.12 since 9.4 and 3.14
# since 9.8.
choose_python_package() {
    if has dnf; then
        case $([ ! -r /etc/os-release ] || . /etc/os-release; echo "${PLATFORM_ID-} ${VERSION_ID-}") in
        "platform:el9 9."[0-3]) echo python3.11 ;;
        "platform:el9 9."[4-7] | "platform:el10 "*) echo python3.12 ;;
        "platform:el9 "*) echo python3.14 ;;
        *) echo python3.11 ;;
        esac
    elif has python3; then
        echo python3.11-venv
    else
        echo python3-venv
    fi
}

# Print the packages that the targets "$@" need and that this host lacks, each after a space.
list_missing() {
    [ -n "$python" ] || printf ' %s' "$(choose_python_package)"
    case " $* " in *" packages "*) ;; *) return ;; esac
    if [ -n "$python" ] && ! "$python" -c 'import ensurepip' 2>/dev/null; then
        printf ' %s' "$("$python" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')"
    fi
    # The build takes its timestamp from the last commit, unless it is given one.
    has git || [ ! -e .git ] || [ -n "${SOURCE_DATE_EPOCH-}" ] || printf ' git'
    has make || printf ' make'
    has dpkg-deb || has rpmbuild || ! has dnf || printf ' rpm-build'
}

install_missing() {
    echo "setup: installing$missing"
    { has dnf || apt-get update -qq; } && DEBIAN_FRONTEND=noninteractive $install $missing >/dev/null
}

if has dnf; then
    install="dnf install -y"
    advice="sudo $install"
else
    install="apt-get install -y --no-install-recommends"
    advice="sudo apt-get update && sudo $install" # A new instance has no package index.
fi
python=$(find_python)
missing=$(list_missing "$@")
if [ -n "$missing" ] && [ "$(id -u)" = 0 ] && has "${install%% *}" && install_missing; then
    python=$(find_python)
    missing=$(list_missing "$@")
fi
[ -n "$missing" ] || exec "$python" -B requirements/prepare.py "$@"
[ -n "$python" ] ||
    echo "setup: Python 3.11 or newer is needed, and python3 is $(python3 -V 2>/dev/null || echo missing)" >&2
echo "setup: packages are missing; install them with: $advice$missing" >&2
exit 1
