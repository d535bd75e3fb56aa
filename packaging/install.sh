#!/bin/sh
# Installs forest-agent and morpheus from the release files that were built with this script. It rejects a file whose
# SHA-256 digest differs from the one recorded below.
#
#   sh install.sh [--from DIRECTORY|URL] [--prefix DIRECTORY] [BINARY...]
#
#   --from      location of the release files (default: the directory of this script)
#   --prefix    install the binaries into DIRECTORY/bin as the current user, on any distribution. Without this option,
#               the script installs the Debian packages, which needs root
#   BINARY      forest-agent (runs on each node) or morpheus (the CLI) (default: both)
set -eu

digests='
@DIGESTS@
'

log() { echo "install.sh: $*" >&2; }
fail() { log "$*"; exit 1; }
usage_error() { log "$*; run with --help for usage"; exit 2; }

from=$(dirname "$(readlink -f "$0" 2>/dev/null || echo "$0")") prefix='' binaries=''
while [ $# -gt 0 ]; do
    case $1 in
        --from=* | --prefix=*) option=${1%%=*} value=${1#*=} ;;
        --from | --prefix)
            [ $# -gt 1 ] || usage_error "$1 needs a directory"
            option=$1 value=$2
            shift
            ;;
        -h | --help)
            sed -n 's/^#   //p' "$0"
            exit 0
            ;;
        forest-agent | morpheus)
            binaries="$binaries $1"
            shift
            continue
            ;;
        -*) usage_error "unknown option $1" ;;
        *) usage_error "unknown binary $1" ;;
    esac
    # The shell does not expand a quoted tilde.
    case $value in '~' | '~/'*) value=$HOME${value#'~'} ;; esac
    [ -n "${value%/}" ] || usage_error "$option needs a directory"
    if [ "$option" = --from ]; then from=${value%/}; else prefix=${value%/}; fi
    shift
done
binaries=${binaries:-forest-agent morpheus}
case $from in
    http://* | https://*) ;;
    *) [ -e "$from/install.sh" ] || fail "no release files in $from; pass their directory or URL with --from" ;;
esac

machine=$(uname -m)
case $machine in
    x86_64) architecture=amd64 ;;
    aarch64) architecture=arm64 ;;
    *) architecture=$machine ;;
esac
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
trap 'exit 130' INT TERM

# fetch PREFIX: copies the file for this architecture whose name starts with PREFIX to $tmp, verifies its digest, and
# prints its name.
fetch() {
    line=$(echo "$digests" | grep "  $1.*$architecture\.") || fail "no release file matches $1 for this architecture ($machine)"
    name=${line##* }
    case $from in
        http://* | https://*)
            curl -fsSL --retry 3 -o "$tmp/$name" "$from/$name" ||
                fail "failed to download $from/$name; --from must be the URL of the directory that contains it"
            ;;
        *) cp "$from/$name" "$tmp/$name" || fail "failed to read $from/$name; copy the whole directory again" ;;
    esac
    echo "$line" | (cd "$tmp" && sha256sum -c --status) ||
        fail "$from/$name is damaged or from another release, so nothing was installed; copy the whole directory again"
    echo "$name"
}

if [ -n "$prefix" ]; then
    archive=$(fetch 'forest-[0-9]')
    tar -xzf "$tmp/$archive" -C "$tmp"
    mkdir -p "$prefix/bin" 2>/dev/null && [ -w "$prefix/bin" ] ||
        fail "cannot write to $prefix/bin; run with sudo, or pass --prefix ~/.local"
    prefix=$(cd "$prefix" && pwd)
    trap 'rm -rf "$tmp" "$prefix/bin/.forest-agent.new" "$prefix/bin/.morpheus.new"' EXIT
    config=${FOREST_AGENT_CONFIG:-/etc/morpheus/agent.yaml}
    for binary in $binaries; do
        # Write a temporary file and rename it later. The replacement is atomic and works while the old binary runs.
        install -m 755 "$tmp/${archive%.tar.gz}/$binary" "$prefix/bin/.$binary.new"
        "$prefix/bin/.$binary.new" --version >/dev/null ||
            fail "$binary failed to run on this machine; it needs at least Linux 5.10 and glibc 2.28"
        # A user who cannot write the node's config does not own its agent, and cannot read its state.
        if [ "$binary" = forest-agent ] && [ -e "$prefix/bin/$binary" ] && [ -w "$config" ]; then
            "$prefix/bin/.$binary.new" check-state --config "$config" >/dev/null ||
                fail "the new forest-agent cannot read this node's config or state (see above); nothing was installed"
        fi
    done
    for binary in $binaries; do
        mv "$prefix/bin/.$binary.new" "$prefix/bin/$binary"
        log "installed $prefix/bin/$binary"
    done
    case :$PATH: in *":$prefix/bin:"*) ;; *) log "to add the binaries to your PATH, run: export PATH=\"$prefix/bin:\$PATH\"" ;; esac
    exit 0
fi
command -v apt-get >/dev/null || fail "the packages need Debian or Ubuntu; pass --prefix /usr/local, or --prefix ~/.local without root"
[ "$(id -u)" = 0 ] || fail "installing packages needs root; run with sudo, or pass --prefix ~/.local"
packages=''
for binary in $binaries; do
    name=$(fetch "${binary}_")
    packages="$packages $tmp/$name"
done
# apt reads the packages as an unprivileged user.
chmod 755 "$tmp"
# shellcheck disable=SC2086 # a list of names without spaces
apt-get install -y $packages
