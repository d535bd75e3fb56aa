#!/bin/sh
# Installs forest-agent and morpheus from the files that were made with this script; what has another digest is refused.
#
#   sh install.sh [--from DIRECTORY|URL] [--prefix DIRECTORY] [PROGRAM…]
#
#   --from      where the files lie; unless it is said, beside this script
#   --prefix    puts the programs into its bin/, as whoever you are, on other systems too. Without it the Debian packages
#               are installed, which needs root
#   PROGRAM     forest-agent (for nodes), morpheus (for laptops); both, unless it is said
set -eu

digests='
@DIGESTS@
'

say() { echo "install.sh: $*" >&2; }
fail() { say "$*"; exit 1; }
refuse() { say "$*; --help tells what there is"; exit 2; }

from=$(dirname "$(readlink -f "$0" 2>/dev/null || echo "$0")") prefix='' programs=''
while [ $# -gt 0 ]; do
    case $1 in
        --from=* | --prefix=*) option=${1%%=*} value=${1#*=} ;;
        --from | --prefix)
            [ $# -gt 1 ] || refuse "$1 needs a directory"
            option=$1 value=$2
            shift
            ;;
        -h | --help)
            sed -n 's/^#   //p' "$0"
            exit 0
            ;;
        forest-agent | morpheus)
            programs="$programs $1"
            shift
            continue
            ;;
        -*) refuse "there is no option $1" ;;
        *) refuse "there is no program $1" ;;
    esac
    # A shell leaves a quoted tilde as it is.
    case $value in '~' | '~/'*) value=$HOME${value#'~'} ;; esac
    [ -n "${value%/}" ] || refuse "$option needs a directory"
    if [ "$option" = --from ]; then from=${value%/}; else prefix=${value%/}; fi
    shift
done
programs=${programs:-forest-agent morpheus}
case $from in
    http://* | https://*) ;;
    *) [ -e "$from/install.sh" ] || fail "the files are not in $from: --from names the directory, or its http address, in which they lie" ;;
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

# fetch PATTERN: the file of this machine's kind whose name begins so, with the digest that it must have, in $tmp; its name.
fetch() {
    line=$(echo "$digests" | grep "  $1.*$architecture\.") || fail "there is no $1 for this machine ($machine)"
    name=${line##* }
    case $from in
        http://* | https://*)
            curl -fsSL --retry 3 -o "$tmp/$name" "$from/$name" ||
                fail "$from/$name was not fetched: --from has to be the address of the directory that it lies in"
            ;;
        *) cp "$from/$name" "$tmp/$name" || fail "$from/$name cannot be read: copy the whole directory again" ;;
    esac
    echo "$line" | (cd "$tmp" && sha256sum -c --status) ||
        fail "$from/$name is damaged, or of another version than this script: copy the whole directory again; nothing was installed"
    echo "$name"
}

if [ -n "$prefix" ]; then
    archive=$(fetch 'forest-[0-9]')
    tar -xzf "$tmp/$archive" -C "$tmp"
    mkdir -p "$prefix/bin" 2>/dev/null && [ -w "$prefix/bin" ] ||
        fail "$prefix/bin cannot be written: run it by sudo, or say --prefix ~/.local"
    prefix=$(cd "$prefix" && pwd)
    trap 'rm -rf "$tmp" "$prefix/bin/.forest-agent.new" "$prefix/bin/.morpheus.new"' EXIT
    config=${FOREST_AGENT_CONFIG:-/etc/morpheus/agent.yaml}
    for program in $programs; do
        # Whole or not at all, also where the old one runs.
        install -m 755 "$tmp/${archive%.tar.gz}/$program" "$prefix/bin/.$program.new"
        "$prefix/bin/.$program.new" --version >/dev/null ||
            fail "$program does not run here: it needs Linux 5.10 and glibc 2.28, or newer ones"
        # A user who cannot write the node's config does not own its agent, and cannot read its state.
        if [ "$program" = forest-agent ] && [ -e "$prefix/bin/$program" ] && [ -w "$config" ]; then
            "$prefix/bin/.$program.new" check-state --config "$config" >/dev/null ||
                fail "the new forest-agent cannot read this node's config or state (see above); nothing was installed"
        fi
    done
    for program in $programs; do
        mv "$prefix/bin/.$program.new" "$prefix/bin/$program"
        say "installed $prefix/bin/$program"
    done
    case :$PATH: in *":$prefix/bin:"*) ;; *) say "your shell finds them after: export PATH=\"$prefix/bin:\$PATH\"" ;; esac
    exit 0
fi
command -v apt-get >/dev/null || fail "this is no Debian or Ubuntu: say --prefix /usr/local, or --prefix ~/.local without root"
[ "$(id -u)" = 0 ] || fail "packages are installed by root: run it by sudo, or say --prefix ~/.local"
packages=''
for program in $programs; do
    name=$(fetch "${program}_")
    packages="$packages $tmp/$name"
done
# apt reads them as a user of its own.
chmod 755 "$tmp"
# shellcheck disable=SC2086 # a list of names without blanks
apt-get install -y $packages
