#!/bin/sh
# Prints the directory that holds helm. If helm is not installed, it is fetched from conda-forge.
set -eu
if program=$(command -v helm); then
    dirname "$program"
else
    "$(dirname "$0")/conda.sh" helm kubernetes-helm
fi
