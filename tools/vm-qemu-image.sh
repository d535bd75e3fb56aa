#!/bin/sh
# Adds the directory qemu/ to the image of tools/vm-image.sh, for guests with Debian's own kernel. It needs root. The
# directory is rebuilt when this script changes, and contains:
#
#   base.img        Debian 13 with cloud-init and ufw, which trusts the SSH key and the certificate of the other image
#   vmlinuz initrd  Debian's cloud kernel, and an initramfs that only mounts the disk
#   qemu            a script that runs Debian 13's QEMU from emulator/
set -eu
# A custom TMPDIR would not exist inside the image.
unset TMPDIR
key=$(sha256sum <"$0")
cd "$(dirname "$0")/.."

SUITE=trixie
PACKAGES=systemd-sysv,dbus,cloud-init,iproute2,curl,ca-certificates,netplan.io,openssh-server,procps,kmod,udev
PACKAGES=$PACKAGES,nftables,ufw,busybox-static,e2fsprogs

image=$(tools/vm-image.sh)
[ "$(cat "$image/qemu/key" 2>/dev/null)" != "$key" ] || exit 0

echo "vm: building the guest image $image/qemu (a few minutes, once)" >&2
tmp=$(mktemp -d "$image/.new.XXXXXX")
trap 'rm -rf "$tmp"' EXIT INT TERM
root=$tmp/root

# QEMU is not installed on the host, where apt would remove a qemu-utils from backports to make room for it.
unpack_emulator() {
    unshare --mount mmdebstrap --quiet --variant=extract --include=qemu-system-x86 "$SUITE" "$tmp/emulator"
    cat >"$tmp/qemu" <<'EOF'
#!/bin/sh
usr=$(dirname "$0")/emulator/usr
lib=$usr/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR="$lib/qemu"
exec "$lib/ld-linux-x86-64.so.2" --library-path "$lib" "$usr/bin/qemu-system-x86_64" \
    -L "$usr/share/qemu" -L "$usr/share/seabios" "$@"
EOF
    chmod 755 "$tmp/qemu"
}

# Installing the package would generate a full initramfs, which is slow to build and to boot.
unpack_kernel() {
    package=$(chroot "$root" apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: \(linux-image-\)/\1/p')
    version=${package#linux-image-}
    chroot "$root" sh -c "cd /tmp && apt-get -qq download $package"
    dpkg-deb -x "$root"/tmp/linux-image-*.deb "$tmp/kernel"
    cp "$tmp/kernel/boot/vmlinuz-$version" "$tmp/vmlinuz"
    mkdir -p "$root/usr/lib/modules"
    mv "$tmp/kernel/usr/lib/modules/$version" "$root/usr/lib/modules/"
    chroot "$root" depmod "$version"
    rm -rf "$tmp/kernel" "$root"/tmp/*.deb "$root"/var/lib/apt/lists/* "$root"/var/cache/apt/*.bin
}

# The image lacks WireGuard's tools, as cloud images do. `forest-agent install` gets them from this repository.
create_repository() {
    mkdir -p "$root/opt/lab"
    chroot "$root" sh -c "cd /opt/lab && apt-get -qq download wireguard-tools"
    deb=$(echo "$root"/opt/lab/*.deb)
    {
        dpkg-deb -f "$deb"
        echo "Filename: ./${deb##*/}"
        echo "Size: $(stat -c %s "$deb")"
        echo "SHA256: $(sha256sum "$deb" | cut -d' ' -f1)"
    } >"$root/opt/lab/Packages"
}

# The kernel has ext4 and virtio_pci built in, but not virtio_blk.
create_initramfs() {
    busybox=$root/usr/bin/busybox
    mkdir -p "$tmp/initramfs/dev" "$tmp/initramfs/root"
    cp "$busybox" "$tmp/initramfs/"
    "$busybox" xzcat "$root"/usr/lib/modules/*/kernel/drivers/block/virtio_blk.ko.xz >"$tmp/initramfs/virtio_blk.ko"
    cat >"$tmp/initramfs/init" <<'EOF'
#!/busybox sh
/busybox mount -t devtmpfs dev /dev
/busybox insmod /virtio_blk.ko
/busybox mount -t ext4 /dev/vda /root
exec /busybox switch_root /root /sbin/init
EOF
    chmod 755 "$tmp/initramfs/init"
    (cd "$tmp/initramfs" && find . | "$busybox" cpio -o -H newc) >"$tmp/initrd"
    rm -rf "$tmp/initramfs"
}

# Unlike the other image, this one keeps Debian's cloud-init modules and journald settings. A journal that is synced
# every second would also commit other files, and hide what a power failure loses.
configure_guest() {
    cp -r xtask/vm/rootfs/etc/ssh "$root/etc/"
    cat >"$root/etc/cloud/cloud.cfg.d/90-lab.cfg" <<'EOF'
datasource_list: [NoCloud]
apt: {preserve_sources_list: true, generate_mirrorlists: false}
disable_root: false
users: []
locale: false
ssh_genkeytypes: [ed25519]
EOF
    cat "$image/box.crt" >>"$root/etc/ssl/certs/ca-certificates.crt"
    install -D -m 600 "$image/id.pub" "$root/root/.ssh/authorized_keys"
    echo "deb [trusted=yes] file:/opt/lab ./" >"$root/etc/apt/sources.list"
    : >"$root/etc/machine-id"
    : >"$root/etc/fstab"
    printf '127.0.0.1 localhost\n::1 localhost\n' >"$root/etc/hosts"
    rm -f "$root/etc/resolv.conf"
    echo 'nameserver fd77::1' >"$root/etc/resolv.conf"
    # A getty on the console would reset the terminal, and could cut off the lines that the scenario reads.
    for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service \
        fstrim.timer getty@tty1.service serial-getty@ttyS0.service; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    chroot "$root" systemctl --quiet enable systemd-networkd
}

unpack_emulator
# tools/vm-image.sh explains the mount namespace.
unshare --mount mmdebstrap --quiet --variant=minbase --include="$PACKAGES" --skip=cleanup/apt/lists "$SUITE" "$root"
create_repository
unpack_kernel
create_initramfs
configure_guest
truncate -s 8G "$tmp/base.img"
mke2fs -q -t ext4 -L root -d "$root" "$tmp/base.img"
rm -rf "$root" "$image/qemu"
echo "$key" >"$tmp/key"
chmod 755 "$tmp"
mv "$tmp" "$image/qemu"
