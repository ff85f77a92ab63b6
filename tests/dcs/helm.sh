#!/bin/sh
# Puts helm where tests on this machine find it, and prints the folder it lies in: the one that is installed, else conda-forge's.
set -eu
if program=$(command -v helm); then
    dirname "$program"
else
    "$(dirname "$0")/../conda.sh" helm kubernetes-helm
fi
