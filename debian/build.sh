#!/bin/sh
# build.sh [BINARY]: builds a Debian package of the binary and prints its path. The package is for Debian 11, Ubuntu 20.04 and later.
set -eu
# The package takes the modes of the files and directories that are made here.
umask 022
cd "$(dirname "$0")/.."
binary=${1:-target/release/howdah}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
install -D -m 755 "$binary" "$root/usr/bin/howdah"
for name in patroni patronictl patroni_raft_controller patroni_aws patroni_barman patroni_wale_restore; do
    ln -s howdah "$root/usr/bin/$name"
done
install -D -m 644 -t "$root/lib/systemd/system" debian/howdah.service debian/howdah@.service
install -D -m 644 -t "$root/usr/share/howdah" debian/unconfined.conf
# Keep the unit names of Debian's Patroni package working.
ln -s howdah.service "$root/lib/systemd/system/patroni.service"
ln -s howdah@.service "$root/lib/systemd/system/patroni@.service"
mkdir -p "$root/etc/patroni" "$root/usr/share/man/man1" "$root/usr/share/bash-completion/completions" \
    "$root/usr/share/zsh/vendor-completions" "$root/usr/share/fish/vendor_completions.d"
"$binary" ctl man | gzip -9n >"$root/usr/share/man/man1/patronictl.1.gz"
"$binary" ctl completions bash >"$root/usr/share/bash-completion/completions/patronictl"
"$binary" ctl completions zsh >"$root/usr/share/zsh/vendor-completions/_patronictl"
"$binary" ctl completions fish >"$root/usr/share/fish/vendor_completions.d/patronictl.fish"
install -D -m 644 -t "$root/usr/share/doc/howdah" README.md CHANGELOG.md LICENSE-MIT LICENSE-APACHE

mkdir "$root/DEBIAN"
size=$(du -sk --exclude=DEBIAN "$root" | cut -f 1)
sed "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$size/" debian/control >"$root/DEBIAN/control"
install -m 755 -t "$root/DEBIAN" debian/preinst debian/postinst debian/prerm

mkdir -p target
package=target/howdah_${version}_$architecture.deb
# Build under a temporary name and rename, because another build may be running, or the previous package may be in use.
dpkg-deb --root-owner-group -Zxz -z${COMPRESSION:-6} --build "$root" "$package.$$" >/dev/null
mv "$package.$$" "$package"
echo "$package"
