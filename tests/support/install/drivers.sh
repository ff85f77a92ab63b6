#!/bin/sh
# Unpacks Debian's drivers for Java, Node and Go below target/drivers, and compiles their clients there.
#
# They are not installed, because node-pg would refuse any Node but Debian's own.
set -eu
root=$(cd "$(dirname "$0")/../../.." && pwd)
sources=$root/tests/loopback/agent/drivers
place=$root/target/drivers
mkdir -p "$place"
cd "$place"
if [ ! -e unpacked ] || [ ! -e usr/share/java/HikariCP.jar ]; then
    apt-get download -qq -o APT::Sandbox::User= libpostgresql-jdbc-java libhikaricp-java libslf4j-java golang-github-lib-pq-dev node-pg node-split2 node-xtend
    for package in *.deb; do dpkg-deb -x "$package" .; done
    touch unpacked
fi
javac -d . "$sources/Client.java"
javac -d . -cp usr/share/java/HikariCP.jar "$root/tests/containers/e2e/pools/Pooled.java"
GO111MODULE=off GOPATH=$PWD/usr/share/gocode GOCACHE=$PWD/cache CGO_ENABLED=0 go build -o go-client "$sources/client.go"
applications=$root/tests/containers/e2e/applications
javac -d . "$applications/Application.java"
GO111MODULE=off GOPATH=$PWD/usr/share/gocode GOCACHE=$PWD/cache CGO_ENABLED=0 go build -o go-application "$applications/client.go"
