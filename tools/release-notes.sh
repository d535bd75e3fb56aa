#!/bin/sh
# Prints the notes of a release: the commands that install it, and its section of CHANGELOG.md. It fails unless the tag,
# Cargo.toml and the changelog agree.
#
#   tools/release-notes.sh TAG REPOSITORY_URL
#
#   TAG             "v" followed by the version
#   REPOSITORY_URL  the page of the repository on GitHub, without a final slash
set -eu
[ $# = 2 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
tag=$1 repository_url=$2
fail() { echo "release: $*" >&2; exit 1; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ "$tag" = "v$version" ] || fail "the tag is $tag, but Cargo.toml has version $version; correct one of them and tag again"
changes=$(awk -v heading="[$version]" '/^## / { is_selected = ($2 == heading); next } is_selected' CHANGELOG.md)
[ -n "$changes" ] || fail "CHANGELOG.md has no section \"## [$version]\"; add it and tag again"

files_url=$repository_url/blob/$tag
cat <<END
## Install

On Linux, on macOS or in Termux, run:

\`\`\`sh
curl -fsSLO $repository_url/releases/download/$tag/install.sh
sh install.sh
\`\`\`

To check first that this repository's workflow built the script, run
\`gh attestation verify install.sh --repo ${repository_url#*://*/}\`.
The [installation guide]($files_url/docs/guides/install.md) covers options, mirrors and private repositories.

## Changes
END

# The changelog's links are relative to a checkout. In the notes, they must lead to the files of this tag.
printf '%s\n' "$changes" | sed "s|](\([^):]*\))|]($files_url/\1)|g"
