#!/bin/sh
# The rustc wrapper for `make test`. It compiles with clippy, so that linting needs no second pass. The library is linted once, together with its
# tests. Its build without tests uses plain rustc, and those arguments are recorded for tests/features.sh.
case " $* " in
    *" --test "*) ;;
    *" --crate-name howdah "*" --crate-type lib "*)
        printf '%s\n' "$@" >"${CARGO_TARGET_DIR:-target}/library.arguments"
        exec "$@" ;;
esac
exec clippy-driver "$@"
