#!/bin/sh
# Writes the files of the stand-in for the image that the Dockerfile's FROM names: Debian with its own Python.
#
#   base.sh ARCHIVE
#
# Like the official image, it has a pip for the Dockerfile to remove, and no mark that pip must leave its packages alone.
exec unshare --mount mmdebstrap --quiet --variant=minbase --dpkgopt=force-unsafe-io \
  --include=python3,python3-venv,python3-pip,python-is-python3,ca-certificates \
  --customize-hook='rm "$1/usr/lib/python3.11/EXTERNALLY-MANAGED"' bookworm "$1"
