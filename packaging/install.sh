#!/bin/sh
# Installs morpheus on Linux, macOS or Termux, and forest-agent on Linux, from the release files that were built with
# this script. It rejects a file whose SHA-256 digest differs from the one recorded below.
set -eu

# tools/dist.sh fills in these two values. The URL is empty unless the release was published.
release_url='@RELEASE_URL@'
digests='
@DIGESTS@
'

usage() {
    cat <<'END'
sh install.sh [--from DIRECTORY|URL] [--prefix DIRECTORY] [BINARY...]

--from      location of the release files (default: the directory of this script, or else the published release)
--prefix    install into DIRECTORY/bin and DIRECTORY/lib/morpheus (default: ~/.local, or $PREFIX in Termux; root gets
            the packages on Debian and Ubuntu, and /usr/local elsewhere)
BINARY      morpheus (the CLI) or forest-agent (runs on each node) (default: both on Linux, otherwise morpheus)
END
}

log() { echo "install.sh: $*" >&2; }
fail() { log "$*"; exit 1; }
usage_error() { log "$*; run with --help for usage"; exit 2; }
has_command() { command -v "$1" >/dev/null; }

# Sets $from, $prefix and $binaries. Each is empty if it was not given.
parse_arguments() {
    from='' prefix='' binaries=''
    while [ $# -gt 0 ]; do
        case $1 in
            --from=* | --prefix=*) option=${1%%=*} value=${1#*=} ;;
            --from | --prefix)
                [ $# -gt 1 ] || usage_error "$1 needs a directory"
                option=$1 value=$2
                shift
                ;;
            -h | --help)
                usage
                exit 0
                ;;
            forest-agent | morpheus)
                is_selected "$1" || binaries="$binaries $1"
                shift
                continue
                ;;
            -*) usage_error "unknown option $1" ;;
            *) usage_error "unknown binary $1" ;;
        esac
        # The shell does not expand a quoted tilde.
        case $value in \~ | \~/*) value=$HOME${value#\~} ;; esac
        [ -n "${value%/}" ] || usage_error "$option needs a directory"
        if [ "$option" = --from ]; then from=${value%/}; else prefix=${value%/}; fi
        shift
    done
}

is_selected() {
    case " $binaries " in *" $1 "*) ;; *) return 1 ;; esac
}

# Sets $system and $architecture to the names that the release files use.
detect_platform() {
    system=$(uname -s)
    case $system in
        Darwin) system=macos ;;
        Linux) if [ "$(uname -o)" = Android ]; then system=android; else system=linux; fi ;;
        *) fail "$system is not supported; use Linux, macOS or Termux" ;;
    esac
    architecture=$(uname -m)
    case $architecture in
        x86_64) architecture=amd64 ;;
        aarch64) architecture=arm64 ;;
    esac
}

# Prints the default prefix, or nothing if the Debian packages are the default.
default_prefix() {
    if [ "$system" = android ]; then
        # Termux has apt-get too, but cannot use Debian's packages.
        echo "${PREFIX:-$HOME/.local}"
    elif [ "$(id -u)" != 0 ]; then
        echo "$HOME/.local"
    elif [ "$system" != linux ] || ! has_command apt-get; then
        echo /usr/local
    fi
}

# locate NAME: prints the directory or URL from which to get the release file NAME.
locate() {
    script_dir=$(dirname "$(readlink -f "$0" 2>/dev/null || echo "$0")")
    if [ -n "$from" ]; then
        echo "$from"
    elif [ -e "$script_dir/$1" ]; then
        echo "$script_dir"
    elif [ -n "$release_url" ]; then
        echo "$release_url"
    else
        fail "$1 is not in $script_dir; pass the directory or URL of the release files with --from"
    fi
}

# download URL FILE
download() {
    if has_command curl; then
        curl -fsSL --retry 3 -o "$2" "$1"
    elif has_command wget; then
        wget -q -O "$2" "$1"
    else
        fail "downloading $1 needs curl or wget; install one of them and try again"
    fi
}

# Prints the SHA-256 digest of standard input, followed by a space and other text.
sha256() {
    if has_command sha256sum; then
        sha256sum
    elif has_command shasum; then
        shasum -a 256
    else
        fail "verifying the release needs sha256sum or shasum; install one of them and try again"
    fi
}

# fetch PATTERN: copies the release file whose name matches PATTERN to $tmp, verifies its digest, and sets $name.
fetch() {
    line=$(echo "$digests" | grep "  $1\$") ||
        fail "this release has no build for $system on $architecture; build from source as docs/guides/install.md describes"
    name=${line##* }
    origin=$(locate "$name")/$name
    case $origin in
        http://* | https://*)
            download "$origin" "$tmp/$name" ||
                fail "failed to download $origin; try again, or pass the URL of the directory that has it with --from"
            ;;
        *) cp "$origin" "$tmp/$name" || fail "failed to read $origin; --from must be the directory that contains it" ;;
    esac
    actual=$(sha256 <"$tmp/$name")
    [ "${actual%% *}" = "${line%% *}" ] ||
        fail "$origin is damaged or from another release, so nothing was installed; get it and this script again"
}

require_writable_directory() {
    if ! mkdir -p "$1" 2>/dev/null || [ ! -w "$1" ]; then
        fail "cannot write to $1; run with sudo, or pass --prefix ~/.local"
    fi
}

# stage FILE DIRECTORY: copies FILE to DIRECTORY/.NAME.new. Renaming it later is atomic, and works while the old binary
# runs.
stage() {
    cp "$1" "$2/.${1##*/}.new"
    chmod 755 "$2/.${1##*/}.new"
}

# check_staged_binary BINARY: fails unless it can replace the installed one.
check_staged_binary() {
    "$prefix/bin/.$1.new" --version >/dev/null ||
        fail "$1 failed to run from $prefix/bin, so nothing was installed; see docs/guides/install.md for the requirements"
    config=${FOREST_AGENT_CONFIG:-/etc/morpheus/agent.yaml}
    # A user who cannot write the node's config does not own its agent, and cannot read its state.
    if [ "$1" = forest-agent ] && [ -e "$prefix/bin/$1" ] && [ -w "$config" ]; then
        "$prefix/bin/.$1.new" check-state --config "$config" >/dev/null ||
            fail "the new forest-agent cannot read this node's config or state (see above); nothing was installed"
    fi
}

# Installs the agents that morpheus copies to nodes. It removes those of an earlier release that have no successor.
install_bundled_agents() {
    require_writable_directory "$bundle_dir"
    for agent in "$unpacked"/lib/morpheus/*; do stage "$agent" "$bundle_dir"; done
    for agent in forest-agent-aarch64 forest-agent-x86_64; do
        if [ -e "$unpacked/lib/morpheus/$agent" ]; then
            mv -f "$bundle_dir/.$agent.new" "$bundle_dir/$agent"
        else
            rm -f "$bundle_dir/$agent"
        fi
    done
    log "installed the agents for nodes in $bundle_dir"
}

install_archive() {
    fetch "forest-.*-$system-$architecture\.tar\.gz"
    tar -xzf "$tmp/$name" -C "$tmp"
    unpacked=$tmp/${name%.tar.gz}
    require_writable_directory "$prefix/bin"
    prefix=$(CDPATH='' cd "$prefix" && pwd)
    bundle_dir=$prefix/lib/morpheus
    trap 'rm -rf "$tmp" "$prefix/bin/.forest-agent.new" "$prefix/bin/.morpheus.new" "$bundle_dir"/.*.new' EXIT
    for binary in $binaries; do
        stage "$unpacked/bin/$binary" "$prefix/bin"
        check_staged_binary "$binary"
    done
    if is_selected morpheus; then install_bundled_agents; fi
    for binary in $binaries; do
        mv -f "$prefix/bin/.$binary.new" "$prefix/bin/$binary"
        log "installed $prefix/bin/$binary"
    done
    case :$PATH: in
        *":$prefix/bin:"*) ;;
        *) log "to add the binaries to your PATH, run: export PATH=\"$prefix/bin:\$PATH\"" ;;
    esac
}

install_packages() {
    for binary in $binaries; do fetch "${binary}_.*_$architecture\.deb"; done
    # apt reads the packages as an unprivileged user.
    chmod 755 "$tmp"
    apt-get install -y "$tmp"/*.deb ||
        fail "apt-get failed (see above); run apt-get update and try again, or pass --prefix /usr/local"
}

main() {
    parse_arguments "$@"
    case $release_url in
        @*) fail "this is only the template of a release's install script; to install from a checkout, run: make install" ;;
    esac
    detect_platform
    if [ "$system" = linux ]; then
        binaries=${binaries:-forest-agent morpheus}
    elif is_selected forest-agent; then
        fail "forest-agent runs only on Linux; install morpheus, which includes the agents for its nodes"
    else
        binaries=morpheus
    fi
    prefix=${prefix:-$(default_prefix)}
    umask 022
    tmp=$(mktemp -d)
    trap 'rm -rf "$tmp"' EXIT
    trap 'exit 130' INT TERM HUP
    if [ -n "$prefix" ]; then install_archive; else install_packages; fi
}

# Nothing runs before this line, so a truncated download that is piped to sh changes nothing.
{ main "$@"; }
