#!/usr/bin/env bash
# Copies the judge's histories and reports from its volume, after the job has ended.
#
#   chaos/mesh/report.sh DIRECTORY     NAMESPACE defaults to falconq
set -euo pipefail

directory=${1:?name the directory for the reports}
manifest=$(dirname "$0")/judge/report.yaml

k() { kubectl -n "${NAMESPACE:-falconq}" "$@"; }

# The pod gets the image and the pull secrets of the judge's job.
judge() { k get job/falconq-judge -o "jsonpath={.spec.template.spec.$1}"; }
image=$(judge 'containers[0].image')
secrets=$(judge imagePullSecrets)

trap 'k delete pod/falconq-report --ignore-not-found' EXIT
sed -e '/^  namespace: /d' -e "s|image: .*|image: $image|" -e "s|imagePullSecrets: .*|imagePullSecrets: ${secrets:-[]}|" "$manifest" |
  k apply -f -
k wait --for=condition=Ready pod/falconq-report "--timeout=${TIMEOUT:-300s}"
mkdir -p "$directory"
k exec falconq-report -- tar -C /runs --exclude=lost+found -c . | tar -C "$directory" -x
echo "The reports are in $directory."
