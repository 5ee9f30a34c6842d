# Shared code that each of the example's scripts sources.
#
# The scripts take LifeKeeper's arguments for generic scripts: -t TAG -i ID, or -d TAG -n ID for recover.

tag= id=
while getopts t:i:d:n: option; do
    case $option in
    t | d) tag=$OPTARG ;;
    i | n) id=$OPTARG ;;
    *) exit 2 ;;
    esac
done
[ -n "$tag" ] && [ -n "$id" ] || {
    echo "usage: ${0##*/} -t TAG -i ID" >&2
    exit 2
}

apps=${0%/*}/../../apps
port=3770            # The port of cyde.
data=/mnt/DIR1/cyde.data
lock=/run/$id.lock   # The application holds this lock while it runs. The file contains its PID.
stop_timeout=10      # Seconds between SIGTERM and SIGKILL.

# Skip site packages for a faster start and switchover, and write no bytecode files.
application() { python3 -BES "$apps/$id.py" "$@"; }

is_running() { ! flock --nonblock "$lock" true; }

# Stop the application. Return 0 only once its lock is free, which proves that it has exited.
stop() {
    is_running || return 0
    kill -TERM "$(cat "$lock")"
    flock --timeout "$stop_timeout" "$lock" true && return 0
    echo "$tag: still running after $stop_timeout s, killing it" >&2
    kill -KILL "$(cat "$lock")"
    flock --timeout 2 "$lock" true
}
