#!/bin/sh
# The rustc wrapper for `make test`. It compiles with clippy, so that linting needs no second pass. A library is linted once, together with its
# tests. Its build without tests uses plain rustc, and the arguments for the main library are recorded for tests/features.sh.
case " $* " in
    *" --crate-name howdah "*" --crate-type lib "*)
        printf '%s\n' "$@" >"${CARGO_TARGET_DIR:-target}/library.arguments"
        exec "$@" ;;
    *" --crate-type lib "*) exec "$@" ;;
esac
exec clippy-driver "$@"
