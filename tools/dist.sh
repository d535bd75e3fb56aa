#!/bin/sh
# `make dist`: builds the release files in dist/: a Debian package and an SBOM for each binary, a tarball with both
# binaries, the install script, and SHA256SUMS.
#
# The binaries run on any system with glibc 2.28 (2018) or newer, because zig links them against that version. They are
# not linked statically, because a static glibc still loads the system's NSS modules, which must match its version.
set -eu
cd "$(dirname "$0")/.."
umask 022
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)
host=$(rustc -vV | sed -n 's/^host: //p')
# Make the build reproducible: the same commit produces the same files.
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
# `--version` prints these.
FOREST_COMMIT=$(git rev-parse --short=10 HEAD)
FOREST_DATE=$(git log -1 --format=%cs)
export SOURCE_DATE_EPOCH FOREST_COMMIT FOREST_DATE

tools/install.sh packages
PYTHONPATH=$PWD/.tools/zig .tools/zig/bin/cargo-zigbuild zigbuild --locked --profile dist --target "$host.2.28" \
    -p forest-agent -p morpheus -p xtask --features xtask/manual
build_dir=target/$host/dist
rm -rf dist
mkdir dist
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

for binary in forest-agent morpheus; do tools/package.sh "$binary" "$build_dir" "$version" dist >/dev/null; done

name=forest-$version-$architecture
mkdir "$staging/$name"
cp "$build_dir/forest-agent" "$build_dir/morpheus" README.md LICENSE-MIT LICENSE-APACHE "$staging/$name"
tar --create --gzip --file "dist/$name.tar.gz" --directory "$staging" --sort=name --owner=0 --group=0 --numeric-owner \
    --mtime="@$SOURCE_DATE_EPOCH" "$name"
# cargo-cyclonedx writes an SBOM into the directory of every crate in the workspace. Keep those of the two binaries.
.tools/cyclonedx/bin/cargo-cyclonedx cyclonedx --quiet --manifest-path agent/Cargo.toml --format json --target "$host"
mv agent/forest-agent.cdx.json cli/morpheus.cdx.json "$staging"
rm -f ./*/*.cdx.json
mv "$staging"/*.cdx.json dist
# Check the packages against Debian policy.
lintian --fail-on error,warning dist/*.deb
# Embed the digests in install.sh. A user who trusts that script does not need to trust the host of the other files.
digests=$(cd dist && sha256sum ./*.deb ./*.tar.gz | sed 's| \./| |')
awk -v digests="$digests" '{ if ($0 == "@DIGESTS@") print digests; else print }' packaging/install.sh >dist/install.sh
chmod 755 dist/install.sh
(cd dist && sha256sum ./*.deb ./*.tar.gz ./*.cdx.json install.sh | sed 's| \./| |' >SHA256SUMS)
ls -sh dist
