//! The kernels that a VM can run, and the command that boots each. Neither needs KVM.

use std::path::Path;
use std::process::Command;

use super::run;

/// The kernel parameters of every VM. On a busy host, its units exceed the default timeout of 90 seconds.
const COMMON_PARAMETERS: &str =
    "rw net.ifnames=0 quiet systemd.show_status=1 systemd.default_timeout_start_sec=600";

/// The kernel of a VM, which also selects its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuestKernel {
    /// User-Mode Linux with Debian 12. It boots quickly, but cannot run the agent's firewall.
    UserMode,
    /// Debian 13 with its cloud kernel, emulated by QEMU. It needs a whole core, and minutes to boot.
    Debian,
}

impl GuestKernel {
    /// Returns the name of the network interface in the VM.
    pub(super) fn interface(self) -> &'static str {
        match self {
            Self::UserMode => "vec0",
            Self::Debian => "eth0",
        }
    }

    /// Returns the command that runs VM `n` with its console on stdout. Its disk in `dir` starts as a copy of `image`.
    ///
    /// # Errors
    /// Fails if the disk cannot be created.
    pub(super) fn boot_command(self, n: u8, dir: &Path, image: &Path) -> anyhow::Result<Command> {
        let mac = format!("02:77:00:00:00:{:02x}", 0x10 + n);
        match self {
            Self::UserMode => Ok(user_mode_command(n, &mac, dir, image)),
            Self::Debian => qemu_command(n, &mac, dir, &image.join("qemu")),
        }
    }
}

fn user_mode_command(n: u8, mac: &str, dir: &Path, image: &Path) -> Command {
    let mut command = Command::new("linux.uml");
    // Without this library, no VM starts on a CPU with AMX.
    command.env("LD_PRELOAD", image.join("xstate.so")).env("TMPDIR", dir);
    let dir = dir.display();
    command
        .arg(format!("umid=vm{n}"))
        .arg(format!("uml_dir={dir}"))
        .arg(format!("ubd0={dir}/disk.cow,{}/base.img", image.display()))
        .arg(format!("ubd1r={dir}/seed.iso"))
        .arg(format!("vec0:transport=tap,ifname=tap{n},mac={mac},depth=128,gro=1"))
        .args(["mem=384M", "root=/dev/ubda", "con=null", "con0=null,fd:1", "console=tty0"])
        .args(COMMON_PARAMETERS.split(' '));
    command
}

fn qemu_command(n: u8, mac: &str, dir: &Path, image: &Path) -> anyhow::Result<Command> {
    let dir = dir.display();
    let image = image.display();
    let disk = format!("{dir}/disk.img");
    if !Path::new(&disk).exists() {
        run("cp", &["--sparse=always", &format!("{image}/base.img"), &disk])?;
    }
    let parameters = "console=ttyS0 mitigations=off no_timer_check";
    let mut command = Command::new(format!("{image}/qemu"));
    command
        .args(["-accel", "tcg", "-cpu", "qemu64", "-smp", "1", "-m", "1024"])
        .args(["-nodefaults", "-display", "none", "-serial", "stdio", "-device", "virtio-rng-pci"])
        .args(["-kernel", &format!("{image}/vmlinuz"), "-initrd", &format!("{image}/initrd")])
        .args(["-append", &format!("{parameters} {COMMON_PARAMETERS}")])
        .args(["-drive", &format!("file={disk},if=virtio,format=raw")])
        .args(["-drive", &format!("file={dir}/seed.iso,if=virtio,format=raw,readonly=on")])
        .args(["-netdev", &format!("tap,id=net,ifname=tap{n},script=no,downscript=no")])
        .args(["-device", &format!("virtio-net-pci,netdev=net,mac={mac},romfile=")]);
    Ok(command)
}
