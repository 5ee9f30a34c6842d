#!/bin/sh
# The stand-in for every kit that `kage demo FILE` does not run. It records each start and stop.
# KAGE_INFO is the mount point of a filesystem, on which it mounts a directory that all nodes share.
set -e
shared=${0%/*}
marker=/run/stand-in.$KAGE_TAG

case $KAGE_ACTION in
restore | recover)
    [ ! -e "$marker" ] || exit 0
    [ -z "$KAGE_INFO" ] || mount -n --rbind -o X-mount.mkdir "$shared/volumes/$KAGE_TAG" "$KAGE_INFO"
    : >"$marker"
    echo "$KAGE_TAG started on $KAGE_NODE" >>"$shared/stand-ins.log"
    ;;
quick-check)
    [ -e "$marker" ]
    ;;
*)
    [ -e "$marker" ] || exit 0
    [ -z "$KAGE_INFO" ] || umount -n --lazy "$KAGE_INFO"
    rm "$marker"
    echo "$KAGE_TAG stopped on $KAGE_NODE" >>"$shared/stand-ins.log"
    ;;
esac
