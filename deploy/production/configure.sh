#!/bin/sh
# Gives each node of falconq.toml that file, the secrets and a new certificate, in /etc/falconq. It logs in as root.
#
#   configure.sh [NODE]...      without a name, all nodes
#
# A running node takes the certificate at once, and everything else at its next start.
set -eu
umask 077
cd "$(dirname "$0")"

for file in cluster-secret admin-token certs/ca.crt certs/ca.key; do
  [ -s "$file" ] || { echo "$PWD/$file is missing. docs/operate/production.md shows how to create it." >&2; exit 2; }
done
files=$(mktemp -d ./files.XXXXXX)
trap 'rm -r "$files"' EXIT

configure() {
  node=$1 address=$2 advertised=$3
  shift 3
  falconq certs issue "$node" --force "$@"
  cp falconq.toml cluster-secret admin-token certs/ca.crt "$files"
  cp "certs/$node.crt" "$files/node.crt"
  cp "certs/$node.key" "$files/node.key"
  printf '%s\n' FALCONQ_CONFIG=/etc/falconq/falconq.toml "FALCONQ_NODE_ID=$node" "FALCONQ_HTTP_ADVERTISE=$advertised" \
    >"$files/falconq.env"
  # The files move into place only once all have arrived. Programs on that machine may read ca.crt.
  tar -C "$files" -cf - . | ssh "root@$address" '
    set -e
    mkdir -p /etc/falconq/new
    cd /etc/falconq/new
    tar -xf - --no-same-owner
    chgrp falconq ./*
    chmod 640 ./*
    chmod 644 ca.crt
    chmod 755 ..
    mv ./* ..
    cd ..
    rm -r new'
}

nodes=$(python3 -c '
import shlex, sys, tomllib
settings = tomllib.load(sys.stdin.buffer)
peers = dict(peer.split("=") for peer in settings["peers"])
for node in sys.argv[1:] or peers:
    if node not in peers:
        sys.exit(f"{node} is not one of the peers in falconq.toml.")
    host = peers[node].rpartition(":")[0]
    address = host.strip("[]")
    advertised = host + ":" + settings["http_address"].rpartition(":")[2]
    hosts = [address, *settings.get("http_hosts", ()), "localhost", "127.0.0.1"]
    print(shlex.join(["configure", node, address, advertised, *(f"--host={each}" for each in hosts)]))
' "$@" <falconq.toml)
eval "$nodes"
