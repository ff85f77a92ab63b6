#!/bin/sh
# The rustc wrapper for `make test`. It compiles with clippy, so that linting needs no second pass. A library is linted once, together with its
# tests. Its build without tests uses plain rustc, and the arguments for the libraries with features are recorded for tests/features.sh.
case " $* " in
    *" --crate-name howdah "*" --crate-type lib "* | *" --crate-name howdah_stores "*" --crate-type lib "*)
        printf '%s\n' "$@" >"${CARGO_TARGET_DIR:-target}/$CARGO_CRATE_NAME.arguments"
        exec "$@" ;;
    *" --crate-type lib "*) exec "$@" ;;
esac
exec clippy-driver "$@"
