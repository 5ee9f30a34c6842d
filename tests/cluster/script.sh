#!/bin/sh
# Wraps the example's resource scripts in tests, to log each call and to inject faults.
#
# /mnt/disk/calls has a line "MILLISECONDS TAG ACTION" for each call, in CLOCK_BOOTTIME. If the file
# /mnt/disk/faults/TAG.ACTION exists, it runs before the example's script, e.g. "exit 1" or "sleep 1000".
# KAGE_INFO is the directory of the example's scripts.

read -r up _ </proc/uptime # hundredths of a second
echo "${up%.*}${up#*.}0 $KAGE_TAG $KAGE_ACTION" >>/mnt/disk/calls
fault=/mnt/disk/faults/$KAGE_TAG.$KAGE_ACTION
[ ! -e "$fault" ] || . "$fault"

# The example's quick check starts Python to query its engine. At two checks per second, that was half of an
# idle cluster's CPU load. Send the same query from bash, and run the example's check only if the query fails.
ping='exec 3<>/dev/tcp/127.0.0.1/3770 && echo >&3 && read -rt 0.5 word _ <&3 && [ "$word" = ok ]'
[ "$KAGE_ID $KAGE_ACTION" != "cyde quick-check" ] || ! bash -c "$ping" 2>/dev/null || exit 0

scripts=$KAGE_INFO/$KAGE_ID
case $KAGE_ACTION in
quick-check) exec "$scripts/quickCheck" "$@" ;;
force-remove) exec "$scripts/remove" "$@" ;;
*) exec "$scripts/$KAGE_ACTION" "$@" ;;
esac
