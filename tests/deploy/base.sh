#!/usr/bin/env bash
# Writes the files of a stand-in for an official Python image: that release of Debian with conda-forge's Python.
#
#   base.sh python:VERSION-slim-RELEASE ARCHIVE
#
# Like the official image, it has Python and pip under /usr/local, without bytecode, and trusts Debian's authorities.
set -euo pipefail
[[ $# = 2 && $1 =~ ^python:([0-9.]+)-slim-([a-z]+)$ ]] || { sed -n '2,4p' "$0" >&2; exit 2; }
version=${BASH_REMATCH[1]} release=${BASH_REMATCH[2]}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# With a cache of its own, this shares no lock and no half-unpacked package with another micromamba.
CONDA_PKGS_DIRS=$work/packages micromamba create --quiet --yes --no-pyc --prefix "$work/local" --relocate-prefix /usr/local \
  --override-channels --channel conda-forge "python=$version" pip
find "$work/local" -name '*.pyc' -delete
ln -sf /etc/ssl/certs/ca-certificates.crt "$work/local/ssl/cert.pem"
# The pip of Python 3.11 would trust only its own list of authorities.
printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' > "$work/pip.conf"
# The official image has no such copy, so a wheel that needs the C++ library must find Debian's.
rm -f "$work"/local/lib/libstdc++.*

unshare --mount mmdebstrap --quiet --variant=minbase --dpkgopt=force-unsafe-io --include=ca-certificates,netbase,tzdata \
  --customize-hook="upload '$work/pip.conf' /etc/pip.conf" \
  --customize-hook="rm -r \"\$1/usr/local\" && mv '$work/local' \"\$1/usr/local\"" "$release" "$2"
