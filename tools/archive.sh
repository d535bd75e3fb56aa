#!/bin/sh
# Builds the release archive for one target. It contains morpheus and the agents for nodes, in the layout that
# cli/src/binaries/binary_search.rs describes.
#
#   tools/archive.sh TARGET MORPHEUS AGENTS_DIR VERSION OUTPUT_DIR    AGENTS_DIR contains forest-agent-ARCHITECTURE
set -eu
[ $# = 5 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
umask 022
target=$1 morpheus=$2 agents_dir=$3 version=$4 directory=$5
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"

# packaging/install.sh derives the same names from `uname`.
case $target in
    x86_64-unknown-linux-musl) platform=linux-amd64 ;;
    aarch64-unknown-linux-musl) platform=linux-arm64 ;;
    x86_64-apple-darwin) platform=macos-amd64 ;;
    aarch64-apple-darwin) platform=macos-arm64 ;;
    aarch64-linux-android) platform=android-arm64 ;;
    *) echo "dist: $target is not a release target" >&2; exit 2 ;;
esac
name=forest-$version-$platform
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
root=$staging/$name

mkdir -p "$root/bin" "$root/lib/morpheus"
install -m 755 "$morpheus" "$root/bin/morpheus"
install -m 755 "$agents_dir"/forest-agent-* "$root/lib/morpheus"
case $platform in
    linux-*) ln -s "../lib/morpheus/forest-agent-${target%%-*}" "$root/bin/forest-agent" ;;
esac
install -m 644 README.md CHANGELOG.md LICENSE-MIT LICENSE-APACHE "$root"
tar --create --gzip --file "$directory/$name.tar.gz" --directory "$staging" --sort=name --owner=0 --group=0 \
    --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name"
