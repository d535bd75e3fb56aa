#!/bin/sh
# Checks that Rust, a C compiler and curl are installed, and prints the command that installs a missing one.
# This is a shell script because it runs before anything can be compiled.
set -eu
missing=0

# require COMMAND DESCRIPTION DEBIAN FEDORA ARCH ALPINE SUSE: the last five are the package names.
require() {
    ! command -v "$1" >/dev/null || return 0
    missing=1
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
    echo "error: Rust (cargo) is missing. Install it as described at https://rustup.rs" >&2
fi
require cc "a C compiler (cc)" "gcc libc6-dev" gcc gcc build-base gcc
require curl curl curl curl curl curl curl
exit "$missing"
