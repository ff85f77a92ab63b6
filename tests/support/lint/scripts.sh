#!/bin/bash
# Lints the scripts that are not in tests/unlinted-scripts.txt: shell with shellcheck, and Python with ruff and, outside tests/, with mypy.
set -eu
cd "$(dirname "$0")/../../.."
shell=() python=() typed=()
while read -r file; do
    case $file:$(head -n 1 "$file") in
        *.sh:* | *:'#!'*sh) shell+=("$file") ;;
        *.py:* | *:'#!'*python*)
            python+=("$file")
            [[ $file == tests/* ]] || typed+=("$file") ;;
    esac
done < <({ git ls-files '*.sh' '*.py'; git grep -Il '^#!/'; } | sort -u | grep -vxFf tests/unlinted-scripts.txt)

shellcheck "${shell[@]}"
[ ${#python[@]} != 0 ] || exit 0
tests/support/install/python.sh linters
target/interop/linters/bin/ruff check --no-cache "${python[@]}"
[ ${#typed[@]} = 0 ] || target/interop/linters/bin/mypy --strict --cache-dir target/mypy "${typed[@]}"
