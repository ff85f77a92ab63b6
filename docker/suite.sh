#!/bin/sh
# suite.sh MAJOR: prints the Debian release of the image for this version of PostgreSQL. An image keeps its release, because another C library may
# sort text differently than the indexes on existing volumes do.
case $1 in
    13) echo bullseye ;;
    14 | 15) echo bookworm ;;
    16 | 17) echo trixie ;;
    18) echo forky ;;
    19) echo experimental ;;
    *) echo "PG_MAJOR=$1 is not known here: 13 to 19 are" >&2; exit 64 ;;
esac
