//! A fake Hetzner Cloud API on loopback, with the documented JSON formats. It simulates asynchronous actions,
//! pagination, rate limits, limited capacity and injected faults. Tests can inspect and change its state.
//!
//! Time is counted in requests: an action finishes a fixed number of requests after it started, so no test waits for a
//! clock.

mod boxes;
pub mod catalogue;
pub mod faults;
mod http;
mod keys;
mod servers;
pub mod world;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use forest_core::secret::Secret;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

pub use faults::{Fault, Rule};
pub use world::{Seen, World};

/// The only API token that the fake accepts.
pub const TOKEN: &str = "canary-token-of-the-fake-hetzner-cloud-0123456789";

/// The callback type of [`Hooks::account`]. It receives the user name, and the password or `None` after a deletion.
pub type AccountChanged = Arc<dyn Fn(&str, Option<&str>) + Send + Sync>;

/// The callback type of [`Hooks::created`].
pub type Created = Arc<dyn Fn(u64, Value) + Send + Sync>;

/// Callbacks that connect the fake API to simulated infrastructure. The callbacks for creating and deleting a server
/// run on their own threads.
#[derive(Clone)]
pub struct Hooks {
    /// Returns the IPv6 network of the server with this id, such as `2001:db8::/64`.
    pub network: Arc<dyn Fn(u64) -> String + Send + Sync>,
    /// Called with the server's id and the request body when a server is created. No action on the server finishes
    /// before the callback returns. With `None`, the machine is available immediately.
    pub created: Option<Created>,
    /// Called with the password when a Storage Box is ordered.
    pub ordered: Arc<dyn Fn(&str) + Send + Sync>,
    /// Called when a Storage Box sub-account is created or deleted.
    pub account: AccountChanged,
    /// Called with the server's id when a server is deleted.
    pub deleted: Arc<dyn Fn(u64) + Send + Sync>,
}

impl Default for Hooks {
    fn default() -> Self {
        Self {
            network: Arc::new(|id| format!("2001:db8:{:x}:{:x}::/64", id >> 16 & 0xffff, id & 0xffff)),
            created: None,
            ordered: Arc::new(|_| {}),
            account: Arc::new(|_, _| {}),
            deleted: Arc::new(|_| {}),
        }
    }
}

/// The credentials with which a node accesses the share.
#[derive(Debug, Clone)]
pub struct Account {
    /// The sub-account's user name.
    pub username: String,
    /// The sub-account's password.
    pub password: String,
}

/// The state shared by the request handlers.
pub(crate) struct Shared {
    world: Mutex<World>,
    hooks: Hooks,
}

impl Shared {
    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The fake API server. It serves until it is dropped.
pub struct FakeHetzner {
    shared: Arc<Shared>,
    address: SocketAddr,
    runtime: Option<Runtime>,
}

impl FakeHetzner {
    /// Starts the fake on a free port, with an empty project.
    ///
    /// # Panics
    /// Panics if no port or thread is available.
    #[must_use]
    pub fn start() -> Self {
        Self::with_hooks(Hooks::default())
    }

    /// Starts the fake on a free port, with the callbacks in `hooks`.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::start`].
    #[must_use]
    pub fn with_hooks(hooks: Hooks) -> Self {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to bind a free port");
        Self::at(listener, hooks)
    }

    /// Starts the fake on `listener`, which may be in another network namespace.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::start`].
    #[must_use]
    pub fn at(listener: std::net::TcpListener, hooks: Hooks) -> Self {
        let shared = Arc::new(Shared { world: Mutex::new(World::new()), hooks });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("failed to create a tokio runtime");
        listener.set_nonblocking(true).expect("failed to make the listener non-blocking");
        let address = listener.local_addr().expect("failed to get the listener's address");
        let router = http::router(Arc::clone(&shared));
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("failed to register the listener with tokio");
            axum::serve(listener, router).await
        });
        Self { shared, address, runtime: Some(runtime) }
    }

    /// Returns the API's base URL, the value for `HCLOUD_ENDPOINT`.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}/v1", self.address)
    }

    /// Returns the API token, the value for `HCLOUD_TOKEN`.
    #[must_use]
    pub fn token(&self) -> Secret {
        TOKEN.into()
    }

    /// Locks the project's state for inspection or modification.
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.shared.world()
    }

    /// Returns the newest existing sub-account that was created for `node`.
    #[must_use]
    pub fn account(&self, node: &str) -> Option<Account> {
        let world = self.world();
        let is_its = |account: &Value| account["labels"]["node"] == node;
        let made = world.all("subaccounts").into_iter().rfind(is_its)?;
        let asked = |seen: &&Seen| seen.path.ends_with("/subaccounts") && is_its(&seen.body);
        let asked = world.log.iter().rfind(asked)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Some(Account { username: text(&made["username"]), password: text(&asked.body["password"]) })
    }

    /// Deletes a server as an operator would in the console, without calling any hook. Returns its id, or `None` if no
    /// server has that name.
    #[must_use]
    pub fn delete_by_hand(&self, name: &str) -> Option<u64> {
        let mut world = self.world();
        let id = world.all("servers").iter().find(|server| server["name"] == name).map(world::id)?;
        world.forget_server(id);
        Some(id)
    }

    /// Adds a server that morpheus does not manage.
    pub fn put_server(&self, name: &str) {
        let mut world = self.world();
        let id = world.fresh();
        let server = json!({"id": id, "name": name, "status": "running", "labels": {}, "public_net": {},
            "server_type": {"name": "cx23"}, "location": {"name": "fsn1"}});
        world.table("servers").insert(id, server);
    }

    /// Copies the server `name`, with `other` as its name and `node` label. Returns the id of the copy.
    ///
    /// # Panics
    /// Panics if no server has that name.
    #[must_use]
    pub fn copy_server(&self, name: &str, other: &str) -> u64 {
        let mut world = self.world();
        let id = world.fresh();
        let mut server =
            world.all("servers").into_iter().find(|server| server["name"] == name).expect("no server has that name");
        (server["id"], server["name"], server["labels"]["node"]) = (id.into(), other.into(), other.into());
        world.table("servers").insert(id, server);
        id
    }

    /// Adds an operator's Storage Box, with all access protocols disabled.
    pub fn put_box(&self, name: &str, username: &str, server: &str) {
        let mut world = self.world();
        let id = world.fresh();
        world.table("storage_boxes").insert(id, boxes::persons(id, name, username, server));
    }

    /// Enables Samba, WebDAV and external access on every Storage Box.
    pub fn open_boxes(&self) {
        for found in self.world().table("storage_boxes").values_mut() {
            found["access_settings"] =
                json!({"reachable_externally": true, "samba_enabled": true, "webdav_enabled": true});
        }
    }

    /// Removes all Storage Boxes from the project.
    pub fn without_boxes(&self) {
        self.world().table("storage_boxes").clear();
    }

    /// Disables WebDAV on every Storage Box.
    pub fn shut_boxes(&self) {
        for found in self.world().table("storage_boxes").values_mut() {
            found["access_settings"]["webdav_enabled"] = false.into();
        }
    }

    /// Adds a fault injection rule.
    pub fn inject(&self, rule: Rule) {
        self.world().rules.push(rule);
    }
}

impl Drop for FakeHetzner {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Do not wait for hung requests. They are dropped with the runtime.
            runtime.shutdown_background();
        }
    }
}
