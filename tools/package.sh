#!/bin/sh
# Builds the Debian package of one binary, with its shell completions, man pages, documentation and the files in
# packaging/BINARY. The same binary always produces the same package. It prints the path of the package.
#
#   tools/package.sh BINARY BUILD_DIR VERSION OUTPUT_DIR [AGENTS_DIR]
#
#   BUILD_DIR      contains BINARY, for x86-64 or arm64
#   AGENTS_DIR     contains the agents that morpheus copies to nodes, as forest-agent-ARCHITECTURE
#   DIST_HOST_DIR  an environment variable: the directory with BINARY and xtask for this machine (default: BUILD_DIR)
#   DIST_EMAIL     an optional environment variable: the maintainer's address
#   DIST_HOMEPAGE  an optional environment variable: the project's URL
set -eu
[ $# = 4 ] || [ $# = 5 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
umask 022
binary=$1 build_dir=$2 version=$3 directory=$4 agents_dir=${5:-}
host_dir=${DIST_HOST_DIR:-$build_dir}
case $(readelf --file-header "$build_dir/$binary") in
    *X86-64*) architecture=amd64 ;;
    *AArch64*) architecture=arm64 ;;
    *) echo "package: $build_dir/$binary is not a Linux binary for x86-64 or arm64" >&2; exit 1 ;;
esac
# dpkg sorts 1.0.0~rc.1 before 1.0.0. The file name keeps the hyphen, because GitHub renames files that have a tilde.
debian_version=$(echo "$version" | tr - '~')
maintainer="The forest-agent authors <${DIST_EMAIL:-noreply@example.org}>"
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
root=$staging/root
doc_dir=$root/usr/share/doc/$binary

mkdir -p "$root/DEBIAN" "$root/usr/bin" "$doc_dir" "$root/usr/share/bash-completion/completions" \
    "$root/usr/share/zsh/vendor-completions" "$root/usr/share/fish/vendor_completions.d" "$root/usr/share/man/man1"
install -m 755 "$build_dir/$binary" "$root/usr/bin/$binary"
print_completions() {
    case $binary in
        morpheus) "$host_dir/$binary" config completions "$1" ;;
        *) "$host_dir/$binary" completions "$1" ;;
    esac
}
print_completions bash >"$root/usr/share/bash-completion/completions/$binary"
print_completions zsh >"$root/usr/share/zsh/vendor-completions/_$binary"
print_completions fish >"$root/usr/share/fish/vendor_completions.d/$binary.fish"
"$host_dir/xtask" man-pages "$staging/man"
for page in "$staging/man/$binary.1" "$staging/man/$binary"-*.1; do
    gzip -9nc "$page" >"$root/usr/share/man/man1/$(basename "$page").gz"
done
{
    printf 'Licensed, at your option, under the Apache License, Version 2.0 (see\n%s)\nor under the following MIT license:\n\n' \
        /usr/share/common-licenses/Apache-2.0
    cat LICENSE-MIT
} >"$doc_dir/copyright"
printf '%s (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz in this directory.\n\n -- %s  %s\n' \
    "$binary" "$debian_version" "$maintainer" "$(date --rfc-email --date "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc_dir/changelog.gz"
gzip -9nc CHANGELOG.md >"$doc_dir/CHANGELOG.md.gz"
[ "$binary" != forest-agent ] || install -m 644 agent/agent.example.yaml "$doc_dir"
[ -z "$agents_dir" ] || install -D -m 755 -t "$root/usr/lib/morpheus" "$agents_dir"/forest-agent-*
install -D -m 644 "packaging/$binary/lintian-overrides" "$root/usr/share/lintian/overrides/$binary"
for file in postinst prerm postrm templates; do
    [ ! -e "packaging/$binary/$file" ] || cp "packaging/$binary/$file" "$root/DEBIAN"
done
cat - "packaging/$binary/control" >"$root/DEBIAN/control" <<END
Package: $binary
Version: $debian_version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root/usr" | cut -f 1)
END
[ -z "${DIST_HOMEPAGE:-}" ] || echo "Homepage: $DIST_HOMEPAGE" >>"$root/DEBIAN/control"
# The released binaries are static and need no library. `forest-agent install` cannot install its tools while dpkg is
# running it.
[ "$binary" != forest-agent ] || echo 'Depends: debconf, nftables, wireguard-tools' >>"$root/DEBIAN/control"
package=$directory/${binary}_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
