#!/bin/sh
# Packages the binaries from tools/dist-build.sh into dist/: an archive for each target, Debian packages for the Linux
# targets, an SBOM for each binary, the install script and SHA256SUMS. Every morpheus gets the agents of all the given
# Linux targets.
#
#   tools/dist.sh TARGET...
#
#   DIST_URL       the URL of the directory in which the files will be published, for the install script
#   DIST_EMAIL     the maintainer's address in the Debian packages
#   DIST_HOMEPAGE  the project's URL in the Debian packages
#   DIST_HOST_DIR  a directory with forest-agent, morpheus and xtask (feature `manual`) for this machine, which generate
#                  the completions and man pages (default: they are built)
set -eu
[ $# -gt 0 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
umask 022
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
target_dir=${CARGO_TARGET_DIR:-target}
# With a fixed time, the same binaries produce the same archives and packages.
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
agents_dir=$staging/agents
output=$staging/dist
mkdir "$agents_dir" "$output"

log() { echo "dist: $*" >&2; }
fail() { log "$@"; exit 1; }

is_linux() {
    case $1 in *-linux-musl) ;; *) return 1 ;; esac
}

# require_static_pie FILE: a binary that loads shared libraries would not run on every distribution, and the kernel
# randomizes the address of its code only if it is position-independent.
require_static_pie() {
    segments=$(LC_ALL=C readelf --program-headers "$1")
    case $segments in *INTERP*) fail "$1 is linked dynamically; unset RUSTFLAGS and build it again" ;; esac
    case $segments in *"type is DYN"*) ;; *) fail "$1 is not position-independent; run tools/dist-build.sh" ;; esac
}

# write_sboms TARGET: cargo-cyclonedx writes into the directory of every crate. This keeps the files of the binaries.
write_sboms() {
    .tools/cyclonedx/bin/cargo-cyclonedx cyclonedx --quiet --manifest-path agent/Cargo.toml --format json --target "$1"
    mv cli/morpheus.cdx.json "$output/morpheus-$1.cdx.json"
    if is_linux "$1"; then mv agent/forest-agent.cdx.json "$output/forest-agent-$1.cdx.json"; fi
    for manifest in */Cargo.toml */*/Cargo.toml; do rm -f "${manifest%/*}"/*.cdx.json; done
}

for target; do
    build_dir=$target_dir/$target/dist
    [ -f "$build_dir/morpheus" ] || fail "$build_dir/morpheus is missing; run tools/dist-build.sh $target"
    is_linux "$target" || continue
    require_static_pie "$build_dir/morpheus"
    require_static_pie "$build_dir/forest-agent"
    cp "$build_dir/forest-agent" "$agents_dir/forest-agent-${target%%-*}"
done
[ -n "$(ls "$agents_dir")" ] || fail "morpheus needs an agent for its nodes; add a Linux target"
for architecture in x86_64 aarch64; do
    [ -e "$agents_dir/forest-agent-$architecture" ] ||
        log "warning: without the target $architecture-unknown-linux-musl, morpheus has no agent for $architecture nodes"
done

tools/install.sh packages
if [ -z "${DIST_HOST_DIR:-}" ]; then
    cargo build --locked -p forest-agent -p morpheus -p xtask --features xtask/manual
    export DIST_HOST_DIR="$target_dir/debug"
fi

for target; do
    build_dir=$target_dir/$target/dist
    tools/archive.sh "$target" "$build_dir/morpheus" "$agents_dir" "$version" "$output"
    write_sboms "$target"
    is_linux "$target" || continue
    tools/package.sh forest-agent "$build_dir" "$version" "$output" >/dev/null
    tools/package.sh morpheus "$build_dir" "$version" "$output" "$agents_dir" >/dev/null
done
# Check the packages against Debian policy.
lintian --fail-on error,warning "$output"/*.deb

# Embed the digests in install.sh. A user who trusts that script does not need to trust the host of the other files.
digests=$(cd "$output" && sha256sum -- *.deb *.tar.gz)
DIGESTS=$digests awk '
    $0 == "@DIGESTS@" { print ENVIRON["DIGESTS"]; next }
    split($0, parts, "@RELEASE_URL@") == 2 { print parts[1] ENVIRON["DIST_URL"] parts[2]; next }
    { print }' packaging/install.sh >"$output/install.sh"
chmod 755 "$output/install.sh"
(cd "$output" && sha256sum -- *.deb *.tar.gz *.cdx.json install.sh >SHA256SUMS)
rm -rf dist
mv "$output" dist
ls -sh dist
