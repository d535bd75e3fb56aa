//! The VM lab: a bridge, the Storage Box and the VMs, all in this process's private namespaces.

use std::fs;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::guest::VmNetworkIdentity;
use super::storage_box::{STORAGE_BOX_IP, SimulatedHetznerStorageBox};
use super::{GuestKernel, GuestVm, run};

/// The VM test environment: a network bridge with a simulated Hetzner Storage Box.
#[derive(Debug)]
pub(crate) struct VmTestEnvironment {
    dir: PathBuf,
    image: PathBuf,
    log_dir: PathBuf,
    /// The simulated Hetzner Storage Box that serves the share to the VMs.
    pub(crate) storage: SimulatedHetznerStorageBox,
}

impl VmTestEnvironment {
    /// Creates a VM test environment in `dir`, which must be a file system private to this process. VMs boot from
    /// `image`, and saved logs go to `log_dir`.
    ///
    /// # Errors
    /// Fails if this process is not in a private network namespace, or if the bridge or the Storage Box cannot be set
    /// up.
    pub(crate) fn new(dir: &Path, image: &Path, log_dir: &Path) -> anyhow::Result<Self> {
        let links = fs::read_dir("/sys/class/net").map_or(0, Iterator::count);
        let is_isolated = run("ip", &["-o", "link"])?.lines().count() <= 1;
        ensure!(is_isolated, "not in a private network namespace (found {links} interfaces); run `make vm`");
        run("ip", &["link", "set", "lo", "up"])?;
        run("ip", &["link", "add", "br0", "type", "bridge"])?;
        run("ip", &["link", "set", "br0", "up"])?;
        run("ip", &["-6", "addr", "add", &format!("{STORAGE_BOX_IP}/64"), "dev", "br0", "nodad"])?;
        let storage = SimulatedHetznerStorageBox::start(&dir.join("box"), image)?;
        Ok(Self { dir: dir.to_owned(), image: image.to_owned(), log_dir: log_dir.to_owned(), storage })
    }

    /// Returns the VM image directory, which also holds the Storage Box's certificate and the ssh key for all VMs.
    #[must_use]
    pub(crate) fn image(&self) -> &Path {
        &self.image
    }

    /// Creates VM `n`, powered off, with a fresh disk and this user data.
    ///
    /// # Errors
    /// Fails if its network device or seed ISO cannot be created.
    pub(crate) fn create_guest(&self, n: u8, user_data: &str) -> anyhow::Result<GuestVm> {
        let ip = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x10 + u16::from(n));
        self.create_guest_with_host(
            n,
            GuestKernel::UserMode,
            VmNetworkIdentity { name: format!("vm{n}"), ip, prefix_len: 64 },
            user_data,
        )
    }

    /// Creates VM `n` like [`Self::create_guest`], with this `kernel` and the name and address in `host`.
    ///
    /// # Errors
    /// Fails if its network device or seed ISO cannot be created.
    pub(crate) fn create_guest_with_host(
        &self,
        n: u8,
        kernel: GuestKernel,
        host: VmNetworkIdentity,
        user_data: &str,
    ) -> anyhow::Result<GuestVm> {
        let tap = format!("tap{n}");
        if !Path::new("/sys/class/net").join(&tap).exists() {
            // This fails if a previous VM left the tap device, which is then reused.
            let _ = run("ip", &["tuntap", "add", &tap, "mode", "tap"]);
            run("ip", &["link", "set", &tap, "master", "br0", "up"])?;
        }
        let dir = self.dir.join(format!("guest{n}"));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        GuestVm::new(n, kernel, host, &dir, &self.image, user_data)
    }

    /// Saves the consoles and journals of `guests` and the Storage Box's logs in a directory `name`, and returns its
    /// path. The journal of an unreachable VM is not available.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub(crate) fn save_logs(&self, name: &str, guests: &[&GuestVm]) -> anyhow::Result<PathBuf> {
        let dir = self.log_dir.join(name);
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
        for guest in guests {
            guest.save_logs(&dir)?;
        }
        self.storage.save_logs(&dir)?;
        Ok(dir)
    }
}
