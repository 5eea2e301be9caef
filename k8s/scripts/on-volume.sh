#!/usr/bin/env bash
# Runs a command in a temporary pod that has the nodes' image, and a volume at /var/lib/falconq.
#
#   k8s/scripts/on-volume.sh CLAIM COMMAND...     for example: data-falconq-1 falconq node verify data
#
# Stop the volume's node first. common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

(($# >= 2)) || fail "Name a claim and a command, such as: data-falconq-1 falconq node verify data"
find_cluster
start_helper "$name-restore-command" "$1"
shift
await_helpers
k exec -i "$name-restore-command" -- "$@"
