#!/bin/sh
# A fake fence agent with the ClusterLabs stdin interface. It powers nothing off; the test decides on that.
#
# `off` appends the plug to /mnt/disk/fence/asked, and fails if /mnt/disk/fence/broken exists.
# `status` reports OFF once the test has created /mnt/disk/fence/PLUG.off.

where=/mnt/disk/fence
while IFS='=' read -r key value; do
    case $key in
    action) action=$value ;;
    plug) plug=$value ;;
    esac
done
case $action in
off)
    echo "$plug" >>$where/asked
    [ ! -e $where/broken ] || { echo "the switch can't be reached"; exit 1; }
    ;;
status)
    [ ! -e "$where/$plug.off" ] || { echo "Status: OFF"; exit 2; }
    echo "Status: ON"
    ;;
esac
