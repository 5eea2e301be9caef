#!/bin/sh
# Creates one token for each program, and saves it as NAME.token in this directory. It needs the admin token.
# A token whose file exists keeps its secret, so you can edit the roles and run this again.
set -eu
umask 077

token() {
  name=$1
  shift
  [ -s "$name.token" ] || head -c 32 /dev/urandom | base64 >"$name.token"
  falconq token create "$name" --secret-file "$name.token" --replace "$@" >/dev/null
}

token web --role publish:apps
token builder --role consume:apps
token autoscaler --role metrics
token metrics --role metrics
token deploy --role manage:apps --role consume:apps
