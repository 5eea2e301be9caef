#!/usr/bin/env bash
# Runs experiments one after the other, and fails unless each was injected. --help lists the variables.
#
#   chaos/mesh/in-turn.sh [--judge] FILE...
set -euo pipefail

PYTHONPATH=$(dirname "$0")/../.. exec "${PYTHON:-python3.14}" -u -m chaos.kube "$@"
