#!/bin/sh
# `make dist`: what people install without a compiler, in dist/: a Debian package of each program, a tarball of both, what
# installs either, and the list of all that each is made of (SBOM), and their digests.
#
# One file runs on every system with a glibc of 2018 or newer: zig brings what linking against the old one needs. A program with
# the C library inside would run everywhere, but looks names up with modules of the system's own, which have to fit that library.
set -eu
cd "$(dirname "$0")/.."
umask 022
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)
host=$(rustc -vV | sed -n 's/^host: //p')
# The same commit makes the same files.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
# What `--version` tells.
FOREST_COMMIT=$(git rev-parse --short=10 HEAD)
FOREST_DATE=$(git log -1 --format=%cs)
export SOURCE_DATE_EPOCH FOREST_COMMIT FOREST_DATE

tools/install.sh packages
PYTHONPATH=$PWD/.tools/zig .tools/zig/bin/cargo-zigbuild zigbuild --locked --profile dist --target "$host.2.28" \
    -p forest-agent -p morpheus -p xtask --features xtask/manual
built=target/$host/dist
rm -rf dist
mkdir dist
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

for program in forest-agent morpheus; do tools/package.sh "$program" "$built" "$version" dist >/dev/null; done

name=forest-$version-$architecture
mkdir "$stage/$name"
cp "$built/forest-agent" "$built/morpheus" README.md LICENSE-MIT LICENSE-APACHE "$stage/$name"
tar --create --gzip --file "dist/$name.tar.gz" --directory "$stage" --sort=name --owner=0 --group=0 --numeric-owner \
    --mtime="@$SOURCE_DATE_EPOCH" "$name"
# One is written for each crate of the workspace, beside its sources.
.tools/cyclonedx/bin/cargo-cyclonedx cyclonedx --quiet --manifest-path agent/Cargo.toml --format json --target "$host"
mv agent/forest-agent.cdx.json cli/morpheus.cdx.json "$stage"
rm -f ./*/*.cdx.json
mv "$stage"/*.cdx.json dist
# What Debian asks of its own packages.
lintian --fail-on error,warning dist/*.deb
# It knows the digests: whoever trusts it need trust nobody who keeps the other files.
digests=$(cd dist && sha256sum ./*.deb ./*.tar.gz | sed 's| \./| |')
awk -v digests="$digests" '{ if ($0 == "@DIGESTS@") print digests; else print }' packaging/install.sh >dist/install.sh
chmod 755 dist/install.sh
(cd dist && sha256sum ./*.deb ./*.tar.gz ./*.cdx.json install.sh | sed 's| \./| |' >SHA256SUMS)
ls -sh dist
