#!/bin/sh
# Builds the guest image for `make vm` in .tools/vm/ and prints its directory. It needs root. The directory contains:
#
#   base.img      Debian 12 with cloud-init, for User-Mode Linux; each guest writes to a copy-on-write overlay
#   id            the SSH key for all guests
#   box.crt .key  the Storage Box's certificate, which the guests trust, and its key
#   xstate.so     the library to preload into the host's linux.uml (tools/uml-xstate.c)
#
# The image is rebuilt when one of its inputs changes: this script, tools/uml-xstate.c, xtask/vm/rootfs (copied over the
# guest's files) or the kernel version.
set -eu
# A custom TMPDIR would not exist inside the image.
unset TMPDIR
cd "$(dirname "$0")/.."

# The parts of a cloud image that our user data relies on: cloud-init, curl, CA certificates and networking.
PACKAGES=systemd-sysv,systemd-timesyncd,dbus,cloud-init,iproute2,iputils-ping,curl,ca-certificates,netplan.io
PACKAGES=$PACKAGES,openssh-server,util-linux,procps,kmod,python3-minimal,udev,nftables
# The `ssh` scenario logs in as an ordinary user.
PACKAGES=$PACKAGES,sudo
# Packages that the baseline user data installs. The image contains them, so that downloads do not affect the timings.
BASELINE_PACKAGES="cifs-utils jq"
# The address at which the guests reach the Storage Box.
STORAGE_BOX_IP=fd77::1

log() { echo "vm: $*" >&2; }

key=$({ cat "$0" tools/uml-xstate.c; find xtask/vm/rootfs -type f -print -exec cat {} + | sort; dpkg-query -W user-mode-linux; } |
    sha256sum | cut -c1-16)
image=$PWD/.tools/vm/$key
[ ! -e "$image/base.img" ] || { echo "$image"; exit 0; }

log "building the guest image $image (a few minutes, once)"
mkdir -p .tools/vm
tmp=$(mktemp -d "$PWD/.tools/vm/.new.XXXXXX")
trap 'rm -rf "$tmp"' EXIT INT TERM
root=$tmp/root
modules=$(echo /usr/lib/uml/modules/*)

create_certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=box.test \
        -addext "subjectAltName=DNS:box.test,DNS:*.your-storagebox.test,IP:$STORAGE_BOX_IP" -addext basicConstraints=critical,CA:FALSE \
        -keyout "$tmp/box.key" -out "$tmp/box.crt" 2>/dev/null
    chmod 600 "$tmp/box.key"
    cp "$tmp/box.crt" "$root/usr/local/share/ca-certificates/box.crt"
    chroot "$root" update-ca-certificates >&2
}

# Creates a local apt repository with the baseline packages.
create_baseline_repository() {
    cache=$root/opt/baseline
    mkdir -p "$cache"
    # shellcheck disable=SC2086 # a list of names
    chroot "$root" apt-get install -y -q --download-only --no-install-recommends \
        -o Dir::Cache::archives=/opt/baseline $BASELINE_PACKAGES >&2
    rm -rf "$cache/partial" "$cache/lock"
    for deb in "$cache"/*.deb; do
        dpkg-deb -f "$deb"
        echo "Filename: ./${deb##*/}"
        echo "Size: $(stat -c %s "$deb")"
        echo "SHA256: $(sha256sum "$deb" | cut -d' ' -f1)"
        echo
    done >"$cache/Packages"
    echo "deb [trusted=yes] file:/opt/baseline ./" >"$root/etc/apt/sources.list"
    rm -rf "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*.bin
}

configure_guest() {
    cp -r xtask/vm/rootfs/. "$root"
    mkdir -p "$root/lib/modules" "$root/var/log/journal"
    cp -r "$modules" "$root/lib/modules/"
    chroot "$root" depmod "${modules##*/}"
    : >"$root/etc/machine-id"
    : >"$root/etc/fstab"
    printf '127.0.0.1 localhost\n::1 localhost\n%s box.test\n' "$STORAGE_BOX_IP" >"$root/etc/hosts"
    # On a real image, cloud-init writes this file. The guests have no DNS server.
    : >"$root/etc/resolv.conf"
    ssh-keygen -q -t ed25519 -N '' -C lab -f "$tmp/id"
    install -D -m 600 "$tmp/id.pub" "$root/root/.ssh/authorized_keys"
    for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service \
        fstrim.timer systemd-timesyncd.service systemd-binfmt.service getty@tty1.service \
        modprobe@configfs.service modprobe@dm_mod.service modprobe@drm.service modprobe@efi_pstore.service \
        modprobe@fuse.service modprobe@loop.service systemd-pstore.service; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    chroot "$root" systemctl --quiet enable systemd-networkd
    # A generator normally enables cloud-init. systemd kills generators after 90 s, which is too short on a busy host.
    mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
    ln -s /lib/systemd/system/cloud-init.target "$root/etc/systemd/system/multi-user.target.wants/"
    chroot "$root" systemctl --quiet set-default multi-user.target
}

cc -O2 -Wall -shared -fPIC -o "$tmp/xstate.so" tools/uml-xstate.c
# mmdebstrap mounts the host's /dev/shm in the image. If a kill left that mount behind, the cleanup would empty the
# host's /dev/shm, so use a private mount namespace.
unshare --mount mmdebstrap --quiet --variant=minbase --include="$PACKAGES" --skip=cleanup/apt/lists bookworm "$root" >&2
create_certificate
create_baseline_repository
configure_guest
truncate -s 2G "$tmp/base.img"
mke2fs -q -t ext4 -O ^metadata_csum -L root -d "$root" "$tmp/base.img"
rm -rf "$root"
# Delete older images.
find "$PWD/.tools/vm" -mindepth 1 -maxdepth 1 ! -path "$tmp" -exec rm -rf {} +
chmod 755 "$tmp"
mv "$tmp" "$image"
echo "$image"
