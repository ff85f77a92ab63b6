# shellcheck shell=bash
# Sourced by `make test` and `make demo`. Cargo keeps a copy of our crates for each of these settings, so both need the same.

# An unedited checkout is usually compiled only once, so do not write incremental compilation data for it. Cargo creates that directory either way.
[ -n "$(ls target/debug/incremental 2>/dev/null; git status --porcelain 2>/dev/null)" ] || export CARGO_INCREMENTAL=0

# linting COMMAND…: runs a command of Cargo with the wrapper that lints tests.
linting() {
    RUSTC_WORKSPACE_WRAPPER=$PWD/tests/rustc.sh "$@"
}
