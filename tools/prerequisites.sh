#!/bin/sh
# Checks that Rust, a C compiler and curl are installed, and prints the command that installs a missing one.
# This is a shell script because it runs before anything can be compiled.
set -eu
missing=0
system=$(uname -o 2>/dev/null || uname -s)

# require COMMAND DESCRIPTION DEBIAN FEDORA ARCH ALPINE SUSE TERMUX: the last six are the package names.
require() {
    ! command -v "$1" >/dev/null || return 0
    missing=1
    case $system in
        Android) echo "error: $2 is missing. Install it with: pkg install $8" >&2; return 0 ;;
        Darwin) echo "error: $2 is missing. Install it with: xcode-select --install" >&2; return 0 ;;
    esac
    if command -v apt-get >/dev/null; then install="apt-get install $3"
    elif command -v dnf >/dev/null; then install="dnf install $4"
    elif command -v pacman >/dev/null; then install="pacman -S $5"
    elif command -v apk >/dev/null; then install="apk add $6"
    elif command -v zypper >/dev/null; then install="zypper install $7"
    else
        echo "error: $2 is missing. Install it with your system's package manager." >&2
        return 0
    fi
    echo "error: $2 is missing. Install it as root with: $install" >&2
}

if ! command -v cargo >/dev/null; then
    missing=1
    case $system in
        Android) echo "error: Rust (cargo) is missing. Install it with: pkg install rust" >&2 ;;
        *) echo "error: Rust (cargo) is missing. Install it as described at https://rustup.rs" >&2 ;;
    esac
fi
require cc "a C compiler (cc)" "gcc libc6-dev" gcc gcc build-base gcc clang
require curl curl curl curl curl curl curl curl
exit "$missing"
