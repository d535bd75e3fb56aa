#!/bin/sh
# Builds the Debian package of one binary, with its shell completions, man pages, documentation and the files in
# packaging/BINARY. The same binary always produces the same package. It prints the path of the package.
#
#   tools/package.sh BINARY BUILD_DIR VERSION OUTPUT_DIR    BUILD_DIR must contain BINARY and xtask
set -eu
[ $# = 4 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
umask 022
binary=$1 build_dir=$2 version=$3 directory=$4
architecture=$(dpkg --print-architecture)
maintainer='The forest-agent authors <noreply@example.org>'
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
root=$staging/root
doc_dir=$root/usr/share/doc/$binary

# Prints the Depends field. The libc version is the oldest that provides all symbols that the binary uses.
dependencies() {
    libc=$(objdump -T "$build_dir/$binary" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1 | sed 's/GLIBC_//')
    printf 'libc6 (>= %s)' "$libc"
    ! objdump -p "$build_dir/$binary" | grep -q 'NEEDED.*libgcc_s' || printf ', libgcc-s1'
    [ ! -e "packaging/$binary/templates" ] || printf ', debconf'
    # `forest-agent install` cannot install nftables while dpkg is running it.
    [ "$binary" != forest-agent ] || printf ', nftables'
}

mkdir -p "$root/DEBIAN" "$root/usr/bin" "$doc_dir" "$root/usr/share/bash-completion/completions" \
    "$root/usr/share/zsh/vendor-completions" "$root/usr/share/fish/vendor_completions.d" "$root/usr/share/man/man1"
install -m 755 "$build_dir/$binary" "$root/usr/bin/$binary"
"$build_dir/$binary" completions bash >"$root/usr/share/bash-completion/completions/$binary"
"$build_dir/$binary" completions zsh >"$root/usr/share/zsh/vendor-completions/_$binary"
"$build_dir/$binary" completions fish >"$root/usr/share/fish/vendor_completions.d/$binary.fish"
"$build_dir/xtask" man-pages "$staging/man"
for page in "$staging/man/$binary.1" "$staging/man/$binary"-*.1; do
    gzip -9nc "$page" >"$root/usr/share/man/man1/$(basename "$page").gz"
done
{
    printf 'Licensed, at your option, under the Apache License, Version 2.0 (see\n%s)\nor under the following MIT license:\n\n' \
        /usr/share/common-licenses/Apache-2.0
    cat LICENSE-MIT
} >"$doc_dir/copyright"
printf '%s (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz in this directory.\n\n -- %s  %s\n' \
    "$binary" "$version" "$maintainer" "$(date --rfc-email --date "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc_dir/changelog.gz"
gzip -9nc CHANGELOG.md >"$doc_dir/CHANGELOG.md.gz"
if [ "$binary" = forest-agent ]; then
    cp agent/agent.example.yaml "$doc_dir"
    # The package ships no systemd unit: `forest-agent install` writes it when the node is set up. There is no debconf
    # config script either, because the only question is asked during a purge.
    mkdir -p "$root/usr/share/lintian/overrides"
    printf 'forest-agent: %s *\n' maintainer-script-calls-systemctl no-debconf-config \
        >"$root/usr/share/lintian/overrides/forest-agent"
fi
for file in postinst prerm postrm templates; do
    [ ! -e "packaging/$binary/$file" ] || cp "packaging/$binary/$file" "$root/DEBIAN"
done
cat - "packaging/$binary/control" >"$root/DEBIAN/control" <<END
Package: $binary
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root/usr" | cut -f 1)
Depends: $(dependencies)
END
package=$directory/${binary}_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
