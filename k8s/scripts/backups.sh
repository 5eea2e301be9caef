#!/usr/bin/env bash
# Works with the newest backup of each shard on the volume that the CronJob writes to. The cluster keeps serving.
#
#   k8s/scripts/backups.sh drill               restores each into a scratch directory on that volume, and verifies it
#   k8s/scripts/backups.sh fetch DIRECTORY     copies each to DIRECTORY/SHARD.backup on this machine
#
# common.sh describes NAMESPACE and the other variables.
set -euo pipefail
source "$(dirname "$0")/common.sh"

case ${1:-}:$# in
  drill:1 | fetch:2) action=$1 directory=${2:-} ;;
  *) fail "Usage: $0 drill | fetch DIRECTORY" ;;
esac
pod=$name-restore-backups

drill() {
  # shellcheck disable=SC2016
  k exec "$pod" -- sh -ec '
    trap "rm -rf drill" EXIT
    rm -rf drill
    falconq node restore "$1" --data-dir drill > /dev/null
    falconq node verify drill' sh "$2"
  say "$2 restores $1"
}

fetch() {
  local copy=$directory/$1.backup size
  size=$(k exec "$pod" -- stat -c %s "$2")
  # A backup has every message, unencrypted, so a new directory keeps its files out of any Git repository around it.
  [ -d "$directory" ] || (umask 077 && mkdir -p "$directory" && echo '*' > "$directory/.gitignore")
  (umask 077 && k exec "$pod" -- cat "$2" > "$copy.part")
  (($(wc -c < "$copy.part") == size)) || fail "The copy of $2 broke off. Run this again."
  mv "$copy.part" "$copy"
  say "copied $2 to $copy"
}

find_cluster
volume='.spec.jobTemplate.spec.template.spec.volumes[?(@.name=="backups")]'
claim=$(k get "cronjob/$name-backup" --ignore-not-found -o "jsonpath={$volume.persistentVolumeClaim.claimName}")
[ -n "$claim" ] || fail "No CronJob $name-backup writes backups to a volume claim. Set the chart's value backup.enabled." \
  "For backups in object storage, use 'falconq backup check s3://...' instead." \
  "To read a claim that earlier backups were written to, run: $(dirname "$0")/on-volume.sh CLAIM ls"
say "reading the claim $claim"
start_helper "$pod" "$claim"
await_helpers
files=$(k exec "$pod" -- ls)
missing=
while read -r shard _; do
  # The backups from before the cluster had shards are those of shard-0.
  ending="\.$shard"
  [ "$shard" != shard-0 ] || ending="($ending)?"
  file=$(grep -E "^falconq-[0-9]{8}T[0-9]{6}Z$ending(\.incomplete)?\.backup$" <<< "$files" | sort | tail -n 1) || missing+=" $shard"
  [[ $file != *.incomplete.backup ]] || say "$file is from a failed run, so the other shards' files may be older"
  [ -z "$file" ] || "$action" "$shard" "$file" < /dev/null
done <<< "$shards"
[ -z "$missing" ] || fail "The claim $claim has no backup of:$missing"
