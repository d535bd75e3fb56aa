#!/bin/sh
# Prints the section of CHANGELOG.md for a release. It fails unless the tag, Cargo.toml and the changelog agree.
#
#   tools/release-notes.sh TAG    TAG is "v" followed by the version
set -eu
[ $# = 1 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
fail() { echo "release: $*" >&2; exit 1; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ "$1" = "v$version" ] || fail "the tag is $1, but Cargo.toml has version $version; correct one of them and tag again"
notes=$(awk -v heading="[$version]" '/^## / { is_selected = ($2 == heading); next } is_selected' CHANGELOG.md)
[ -n "$notes" ] || fail "CHANGELOG.md has no section \"## [$version]\"; add it and tag again"
printf '%s\n' "$notes"
