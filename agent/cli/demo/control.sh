#!/bin/sh
# The restore, remove and quick_check script of the demo's service. The generic kit sets KAGE_ACTION, and passes
# the resource's `id` (the demo's directory) and `info` (the Python interpreter).
exec "$KAGE_INFO" -I -S "$KAGE_ID/service.py"
