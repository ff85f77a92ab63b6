#!/bin/sh
# programs.sh WHAT: fetches the programs that the tests of `tests/run.sh WHAT` use besides Debian's packages, once, into target/.
set -eu
cd "$(dirname "$0")"
case $1 in
    all | *\* | *-e2e) ./python.sh patroni testcontainers drivers s3 other-drivers ;;
    *-agent) ./python.sh drivers s3 other-drivers ;;
    *-interop) ./python.sh patroni ;;
esac
case $1 in
    all | *\* | *-e2e | *-interop | *-dcs) ./kubernetes.sh ;;
esac
