#!/bin/sh
# Print the reason why the demo with a simulated VPC cannot run in the current directory, or nothing if it can.
# `make demo` runs this script before it installs anything, so the script needs only a shell.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

obstacle() {
    echo "$1"
    exit 0
}

case $(pwd -P)/ in
/mnt/* | /run/*) obstacle "the checkout is under /mnt or /run, which the simulated machines hide" ;;
esac

missing=
for program in unshare nsenter setpriv mount ip nft; do
    command -v $program >/dev/null || missing="$missing $program"
done
for program in perl hostname; do # Setup does not install these, because Debian always has them.
    command -v $program >/dev/null || obstacle "the program $program is not installed"
done

user="--user --map-root-user"
[ "$(id -u)" != 0 ] || user=
probe="mount -t tmpfs tmpfs /mnt; mount -t sysfs sysfs /sys"
[ -n "$missing" ] || probe="$probe; ip link add probe type veth peer name peer; nft add table inet probe"
if command -v unshare >/dev/null &&
    ! error=$(unshare $user --net --uts --ipc --mount --pid --fork --mount-proc sh -ec "$probe" 2>&1); then
    obstacle "this user cannot create namespaces and networks here ($(echo "$error" | head -n 1))"
fi

# As root on Debian, setup installs the missing programs.
if [ -n "$missing" ] && { [ -n "$user" ] || ! command -v apt-get >/dev/null; }; then
    obstacle "these programs are not installed:$missing"
fi
