#!/bin/sh
# Stands before the example's scripts in tests: writes each call down, and goes wrong as a test says.
#
# /mnt/disk/calls has a line "MILLISECONDS TAG ACTION" for each call, by CLOCK_BOOTTIME. If there is a
# /mnt/disk/faults/TAG.ACTION it is run before the example's script, e.g. "exit 1" or "sleep 1000".
# KAGE_INFO: where those scripts are.

read -r up _ </proc/uptime # hundredths of a second
echo "${up%.*}${up#*.}0 $KAGE_TAG $KAGE_ACTION" >>/mnt/disk/calls
fault=/mnt/disk/faults/$KAGE_TAG.$KAGE_ACTION
[ ! -e "$fault" ] || . "$fault"

# The example asks its engine by a Python, twice a second here: that was half of what an idle cluster costs.
# A good answer to the same question spares it; whatever is wrong the example's script finds and says.
ping='exec 3<>/dev/tcp/127.0.0.1/3770 && echo >&3 && read -rt 0.5 word _ <&3 && [ "$word" = ok ]'
[ "$KAGE_ID $KAGE_ACTION" != "cyde quick-check" ] || ! bash -c "$ping" 2>/dev/null || exit 0

scripts=$KAGE_INFO/$KAGE_ID
case $KAGE_ACTION in
quick-check) exec "$scripts/quickCheck" "$@" ;;
force-remove) exec "$scripts/remove" "$@" ;;
*) exec "$scripts/$KAGE_ACTION" "$@" ;;
esac
