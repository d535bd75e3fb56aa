//! A fake Hetzner Cloud API on loopback, with the documented JSON formats. It simulates asynchronous actions,
//! pagination, rate limits, limited capacity and injected faults. Tests can inspect and change its state.
//!
//! By default it is as unhelpful as users describe the live service: every CX type is sold out in every location,
//! although the catalogue lists them as available. [`StorageBoxDnsServer`] adds the delays of new subaccounts.
//!
//! Time is counted in requests: an action finishes a fixed number of requests after it started, so no test waits for a
//! clock.

mod boxes;
pub mod catalogue;
mod dns;
pub mod faults;
mod haproxy;
mod http;
mod keys;
mod load_balancers;
mod networks;
mod servers;
pub mod world;
mod zones;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use forest_basics::secret::Secret;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

pub use dns::{STORAGE_BOX_DOMAIN, StorageBoxDnsServer, SubaccountDelays};
pub use faults::{ApiFaultInjectionRule, InjectedApiFault};
pub use haproxy::HaproxyLoadBalancers;
pub use world::{FakeHetznerProject, RecordedApiRequest};

/// The only API token that the fake Hetzner API accepts.
pub const TOKEN: &str = "canary-token-of-the-fake-hetzner-cloud-0123456789";

/// The callback type of [`FakeHetznerCallbacks::on_subaccount_changed`]. It receives the Storage Box sub-account's user name, and
/// the password or `None` after a deletion.
pub type SubaccountCallback = Arc<dyn Fn(&str, Option<&str>) + Send + Sync>;

/// The callback type of [`FakeHetznerCallbacks::on_server_created`].
pub type ServerCreatedCallback = Arc<dyn Fn(u64, Value) + Send + Sync>;

/// Callbacks that connect the fake API to simulated infrastructure. The callbacks for creating and deleting a server
/// run on their own threads.
#[derive(Clone)]
pub struct FakeHetznerCallbacks {
    /// Returns the IPv6 network of the server with this id, such as `2001:db8::/64`.
    pub server_network: Arc<dyn Fn(u64) -> String + Send + Sync>,
    /// Called with the server's id and the request body when a cloud server is created. No asynchronous Hetzner action
    /// on the server finishes before the callback returns. With `None`, the machine is available immediately.
    /// In the body, `ssh_keys` has the public keys instead of their IDs.
    pub on_server_created: Option<ServerCreatedCallback>,
    /// Called with the password when a Storage Box is ordered.
    pub on_storage_box_ordered: Arc<dyn Fn(&str) + Send + Sync>,
    /// Called when a Storage Box sub-account is created or deleted.
    pub on_subaccount_changed: SubaccountCallback,
    /// Called with the server's id when a cloud server is deleted.
    pub on_server_deleted: Arc<dyn Fn(u64) + Send + Sync>,
}

impl Default for FakeHetznerCallbacks {
    fn default() -> Self {
        Self {
            server_network: Arc::new(|id| format!("2001:db8:{:x}:{:x}::/64", id >> 16 & 0xffff, id & 0xffff)),
            on_server_created: None,
            on_storage_box_ordered: Arc::new(|_| {}),
            on_subaccount_changed: Arc::new(|_, _| {}),
            on_server_deleted: Arc::new(|_| {}),
        }
    }
}

/// The credentials with which a node accesses the share.
#[derive(Debug, Clone)]
pub struct StorageBoxSubaccountLogin {
    /// The Storage Box sub-account's user name.
    pub username: String,
    /// The Storage Box sub-account's password.
    pub password: String,
}

/// The state shared by the fake Hetzner API's request handlers.
pub(crate) struct FakeHetznerHandlerState {
    project: Mutex<FakeHetznerProject>,
    hooks: FakeHetznerCallbacks,
}

impl FakeHetznerHandlerState {
    pub(crate) fn project(&self) -> MutexGuard<'_, FakeHetznerProject> {
        self.project.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The fake Hetzner API server. It serves until it is dropped.
pub struct FakeHetzner {
    shared: Arc<FakeHetznerHandlerState>,
    address: SocketAddr,
    runtime: Option<Runtime>,
}

impl FakeHetzner {
    /// Starts the fake Hetzner API on a free port, with an empty project.
    ///
    /// # Panics
    /// Panics if no port or thread is available.
    #[must_use]
    pub fn start() -> Self {
        Self::with_hooks(FakeHetznerCallbacks::default())
    }

    /// Starts the fake Hetzner API on a free port, with the callbacks in `hooks`.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::start`].
    #[must_use]
    pub fn with_hooks(hooks: FakeHetznerCallbacks) -> Self {
        let listener =
            std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("failed to bind a free port");
        Self::with_listener(listener, hooks)
    }

    /// Starts the fake Hetzner API on `listener`, which may be in another network namespace.
    ///
    /// # Panics
    /// Panics in the same cases as [`Self::start`].
    #[must_use]
    pub fn with_listener(listener: std::net::TcpListener, hooks: FakeHetznerCallbacks) -> Self {
        let shared =
            Arc::new(FakeHetznerHandlerState { project: Mutex::new(FakeHetznerProject::new()), hooks });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("failed to create a tokio runtime");
        listener.set_nonblocking(true).expect("failed to make the listener non-blocking");
        let address = listener.local_addr().expect("failed to get the listener's address");
        let router = http::router(Arc::clone(&shared));
        runtime.spawn(async move {
            let listener =
                TcpListener::from_std(listener).expect("failed to register the listener with tokio");
            axum::serve(listener, router).await
        });
        Self { shared, address, runtime: Some(runtime) }
    }

    /// Returns the address on which the fake Hetzner API listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the fake Hetzner API's base URL, the value for `HCLOUD_ENDPOINT`.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}/v1", self.address)
    }

    /// Returns the API token, the value for `HCLOUD_TOKEN`.
    #[must_use]
    pub fn token(&self) -> Secret {
        TOKEN.into()
    }

    /// Locks the fake Hetzner project's state for inspection or modification.
    pub fn project(&self) -> MutexGuard<'_, FakeHetznerProject> {
        self.shared.project()
    }

    /// Returns the newest existing Storage Box sub-account that was created for `node`.
    #[must_use]
    pub fn subaccount(&self, node: &str) -> Option<StorageBoxSubaccountLogin> {
        let project = self.project();
        let belongs_to_node = |account: &Value| account["labels"]["node"] == node;
        let subaccount = project.resources("subaccounts").into_iter().rfind(belongs_to_node)?;
        let is_create_request = |request: &&RecordedApiRequest| {
            request.path.ends_with("/subaccounts") && belongs_to_node(&request.body)
        };
        let create_request = project.request_log.iter().rfind(is_create_request)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Some(StorageBoxSubaccountLogin {
            username: text(&subaccount["username"]),
            password: text(&create_request.body["password"]),
        })
    }

    /// Deletes a fake cloud server as an operator would in the Hetzner console, without calling any hook. Returns its
    /// id, or `None` if no server has that name.
    #[must_use]
    pub fn delete_out_of_band(&self, name: &str) -> Option<u64> {
        let mut project = self.project();
        let id = project
            .resources("servers")
            .iter()
            .find(|server| server["name"] == name)
            .map(world::resource_id)?;
        project.remove_server(id);
        Some(id)
    }

    /// Adds a cloud server that morpheus does not manage to the fake Hetzner project.
    pub fn add_unmanaged_server(&self, name: &str) {
        let mut project = self.project();
        let id = project.allocate_id();
        let server = json!({"id": id, "name": name, "status": "running", "labels": {}, "public_net": {},
            "server_type": {"name": "cx23"}, "location": {"name": "fsn1"}});
        project.table("servers").insert(id, server);
    }

    /// Copies the fake cloud server `name`, with `other` as its name and `node` label. Returns the id of the copy.
    ///
    /// # Panics
    /// Panics if no server has that name.
    #[must_use]
    pub fn copy_server(&self, name: &str, other: &str) -> u64 {
        let mut project = self.project();
        let id = project.allocate_id();
        let mut server = project
            .resources("servers")
            .into_iter()
            .find(|server| server["name"] == name)
            .expect("no server has that name");
        (server["id"], server["name"], server["labels"]["node"]) = (id.into(), other.into(), other.into());
        project.table("servers").insert(id, server);
        id
    }

    /// Adds an operator's Storage Box to the fake Hetzner project, with all access protocols disabled.
    pub fn add_storage_box(&self, name: &str, username: &str, server: &str) {
        let mut project = self.project();
        let id = project.allocate_id();
        project.table("storage_boxes").insert(id, boxes::operator_storage_box(id, name, username, server));
    }

    /// Enables Samba, WebDAV and external access on every Storage Box.
    pub fn enable_storage_box_access(&self) {
        for storage_box in self.project().table("storage_boxes").values_mut() {
            storage_box["access_settings"] =
                json!({"reachable_externally": true, "samba_enabled": true, "webdav_enabled": true});
        }
    }

    /// Removes all Storage Boxes from the fake Hetzner project.
    pub fn remove_storage_boxes(&self) {
        self.project().table("storage_boxes").clear();
    }

    /// Disables WebDAV on every Storage Box.
    pub fn disable_webdav(&self) {
        for storage_box in self.project().table("storage_boxes").values_mut() {
            storage_box["access_settings"]["webdav_enabled"] = false.into();
        }
    }

    /// Locks every Storage Box, as Hetzner does after an unpaid invoice.
    pub fn lock_storage_boxes(&self) {
        for storage_box in self.project().table("storage_boxes").values_mut() {
            storage_box["status"] = "locked".into();
        }
    }

    /// Adds another operator's SSH key to the fake Hetzner project.
    pub fn add_unmanaged_ssh_key(&self, name: &str) {
        let mut project = self.project();
        let id = project.allocate_id();
        let key =
            json!({"id": id, "name": name, "public_key": format!("ssh-ed25519 OTHER{id}"), "labels": {}});
        project.table("ssh_keys").insert(id, key);
    }

    /// Sets the net monthly price of a server type in all locations.
    pub fn set_monthly_price(&self, server_type: &str, net: &str) {
        let mut project = self.project();
        let matching = project.table("server_types").values_mut().filter(|kind| kind["name"] == server_type);
        for price in matching.filter_map(|kind| kind["prices"].as_array_mut()).flatten() {
            price["price_monthly"]["net"] = net.into();
        }
    }

    /// Adds a fault injection rule.
    pub fn inject(&self, rule: ApiFaultInjectionRule) {
        self.project().fault_rules.push(rule);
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
