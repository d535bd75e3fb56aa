#!/bin/sh
# Compiles the released binaries into target/TARGET/dist, from where tools/dist.sh packages them.
#
#   tools/dist-build.sh TARGET...
#
#   x86_64-unknown-linux-musl, aarch64-unknown-linux-musl   forest-agent and morpheus; needs pip, to install zig
#   x86_64-apple-darwin, aarch64-apple-darwin               morpheus; needs macOS
#   aarch64-linux-android                                   morpheus; needs the NDK in ANDROID_NDK_HOME
set -eu
[ $# -gt 0 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."

# Android 7, which is the oldest version that Termux supports.
ANDROID_API_LEVEL=24

fail() { echo "dist: $*" >&2; exit 1; }

# The binaries are static, so they do not depend on a distribution's C library. zig is the C compiler and linker for
# both architectures. It ignores the -static-pie that rustc passes, and links at a fixed address unless it gets -pie.
build_for_linux() {
    tools/install.sh zig
    # In a single build, the agent would also get the features that only morpheus enables in their dependencies.
    for package in forest-agent morpheus; do
        PYTHONPATH=$PWD/.tools/zig .tools/zig/bin/cargo-zigbuild zigbuild --locked --profile dist --target "$1" \
            --package "$package" --config "target.$1.rustflags = ['-Clink-arg=-pie']"
    done
}

build_for_macos() {
    [ "$(uname -s)" = Darwin ] || fail "$1 needs Apple's SDK; build it on macOS"
    MACOSX_DEPLOYMENT_TARGET=11.0 cargo build --locked --profile dist --target "$1" --package morpheus
}

# A static Linux binary would start in Termux, but could not resolve names, because Android has no /etc/resolv.conf.
build_for_android() {
    ndk_tools=$(echo "${ANDROID_NDK_HOME:-}"/toolchains/llvm/prebuilt/*/bin)
    compiler=$ndk_tools/$1$ANDROID_API_LEVEL-clang
    [ -x "$compiler" ] || fail "$1 needs the Android NDK; set ANDROID_NDK_HOME to its directory"
    # Newer phones have 16 KB pages: https://developer.android.com/guide/practices/page-sizes
    TARGET_CC=$compiler TARGET_AR=$ndk_tools/llvm-ar CARGO_TARGET_AARCH64_LINUX_ANDROID_LINKER=$compiler \
        CARGO_TARGET_AARCH64_LINUX_ANDROID_RUSTFLAGS='-C link-arg=-Wl,-z,max-page-size=16384' \
        cargo build --locked --profile dist --target "$1" --package morpheus
}

# Check every target first, because each build takes many minutes.
for target; do
    library_dir=$(rustc --print target-libdir --target "$target")
    [ -d "$library_dir" ] || [ -n "${CARGO_UNSTABLE_BUILD_STD:-}" ] ||
        fail "the standard library for $target is missing; run: rustup target add $*"
done
for target; do
    case $target in
        *-linux-musl) build_for_linux "$target" ;;
        *-apple-darwin) build_for_macos "$target" ;;
        aarch64-linux-android) build_for_android "$target" ;;
        *) fail "$target is not a release target; run $0 without arguments for the list" ;;
    esac
done
