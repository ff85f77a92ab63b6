#!/bin/sh
# Checks the licences and sources of all crates by deny.toml, and their security advisories if that database can be reached.
set -eu
cd "$(dirname "$0")/../../.."
deny=$(tests/support/install/tool.sh cargo-deny)/cargo-deny
"$deny" --locked check licenses sources
if timeout 120 "$deny" fetch db; then
    "$deny" --locked check --disable-fetch advisories
else
    echo "not checked: security advisories, because their database cannot be reached"
fi
