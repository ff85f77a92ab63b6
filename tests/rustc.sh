#!/bin/sh
# The rustc wrapper for `make test` and `make demo`. It compiles tests with clippy, so that linting needs no second pass, and each crate is linted
# once, together with its tests. The arguments for the libraries with features are recorded for tests/features.sh.
case " $* " in
    *" --test "* | *" --cfg test "*) exec clippy-driver "$@" ;;
    *" --crate-name howdah "*" --crate-type lib "* | *" --crate-name howdah_stores "*" --crate-type lib "*)
        printf '%s\n' "$@" >"${CARGO_TARGET_DIR:-target}/$CARGO_CRATE_NAME.arguments" ;;
esac
exec "$@"
