#!/bin/sh
# Makes a Debian package of one of the programs, with its completions, manual and documents, and with what lies in
# packaging/PROGRAM. The same program makes the same file.
#
#   tools/package.sh PROGRAM BUILT VERSION DIRECTORY    BUILT: where PROGRAM and xtask are; prints the file's path
set -eu
[ $# = 4 ] || { sed -n 's/^#   //p' "$0" >&2; exit 2; }
cd "$(dirname "$0")/.."
umask 022
program=$1 built=$2 version=$3 directory=$4
architecture=$(dpkg --print-architecture)
maintainer='The forest-agent authors <noreply@example.org>'
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
root=$stage/root
documents=$root/usr/share/doc/$program

# The libraries that it asks for, of the C library the oldest that has all of it.
dependencies() {
    libc=$(objdump -T "$built/$program" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1 | sed 's/GLIBC_//')
    printf 'libc6 (>= %s)' "$libc"
    ! objdump -p "$built/$program" | grep -q 'NEEDED.*libgcc_s' || printf ', libgcc-s1'
    [ ! -e "packaging/$program/templates" ] || printf ', debconf'
}

mkdir -p "$root/DEBIAN" "$root/usr/bin" "$documents" "$root/usr/share/bash-completion/completions" \
    "$root/usr/share/zsh/vendor-completions" "$root/usr/share/fish/vendor_completions.d" "$root/usr/share/man/man1"
install -m 755 "$built/$program" "$root/usr/bin/$program"
"$built/$program" completions bash >"$root/usr/share/bash-completion/completions/$program"
"$built/$program" completions zsh >"$root/usr/share/zsh/vendor-completions/_$program"
"$built/$program" completions fish >"$root/usr/share/fish/vendor_completions.d/$program.fish"
"$built/xtask" man-pages "$stage/man"
for page in "$stage/man/$program.1" "$stage/man/$program"-*.1; do
    gzip -9nc "$page" >"$root/usr/share/man/man1/$(basename "$page").gz"
done
{
    printf 'Under either of two licenses, at your option: that of Apache, version 2.0, which Debian keeps at\n%s,\nor this one:\n\n' \
        /usr/share/common-licenses/Apache-2.0
    cat LICENSE-MIT
} >"$documents/copyright"
printf '%s (%s) unstable; urgency=medium\n\n  * What is new: CHANGELOG.md.gz beside this file.\n\n -- %s  %s\n' \
    "$program" "$version" "$maintainer" "$(date --rfc-email --date "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$documents/changelog.gz"
gzip -9nc CHANGELOG.md >"$documents/CHANGELOG.md.gz"
if [ "$program" = forest-agent ]; then
    cp agent/agent.example.yaml "$documents"
    # The unit is none of the package's: `forest-agent install` writes it, once there is a node to be. And the one question
    # is asked at a purge, and not before the package is configured.
    mkdir -p "$root/usr/share/lintian/overrides"
    printf 'forest-agent: %s *\n' maintainer-script-calls-systemctl no-debconf-config \
        >"$root/usr/share/lintian/overrides/forest-agent"
fi
for file in postinst prerm postrm templates; do
    [ ! -e "packaging/$program/$file" ] || cp "packaging/$program/$file" "$root/DEBIAN"
done
cat - "packaging/$program/control" >"$root/DEBIAN/control" <<END
Package: $program
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk "$root/usr" | cut -f 1)
Depends: $(dependencies)
END
package=$directory/${program}_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
