# shellcheck shell=sh disable=SC2154  # template.rs puts the first line and the variables before this text
# Takes the place of initdb. The last argument is the data directory.
for data; do :; done
[ -z "$(ls -A "$data" 2>/dev/null)" ] || exec "$initdb" "$@"

# A template serves only calls with the same options, password and locale.
recipe="$initdb ${LANG:-} ${LC_ALL:-} ${TZ:-}"
for word; do
    case $word in
        --pwfile=*) recipe="$recipe $(cat "${word#*=}")" ;;
        --encoding=* | --data-checksums | --auth-*=* | --username=* | --no-locale | --no-sync) recipe="$recipe $word" ;;
        -*) exec "$initdb" "$@" ;;
        "$data") ;;
        *) exec "$initdb" "$@" ;;
    esac
done

# Copies of one template have one system identifier, so each cluster of a test gets another template.
turn=1
until mkdir "$templates/test-$test-$turn" 2>/dev/null; do
    turn=$((turn + 1))
    [ $turn -le 3 ] || exec "$initdb" "$@"
done
template=$templates/$(printf %s "$recipe" | sha256sum | cut -c 1-16)-$turn

if [ -d "$template" ]; then
    mkdir -p "$data" && exec cp -a "$template/." "$data"
fi
"$initdb" "$@" || exit
# The rename fails if another test was quicker.
{ cp -a "$data" "$template.$$" && mv -T "$template.$$" "$template"; } 2>/dev/null || rm -rf "$template.$$"
