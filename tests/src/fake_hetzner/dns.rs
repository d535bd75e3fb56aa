//! The DNS server for the names of a simulated Storage Box. It also activates new subaccounts late, as users report of
//! the live service: the name of a new account does not exist at first, and its login is refused.
//!
//! The delays start with the first lookup of an account's name, so a client meets them however long it takes to start.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{FakeHetzner, FakeHetznerHandlerState, SubaccountCallback};

/// The domain of the host names of simulated Storage Boxes and their subaccounts.
pub const STORAGE_BOX_DOMAIN: &str = "your-storagebox.test";
/// Interval at which the server activates logins and checks whether it has been dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Length of the header of a DNS message (RFC 1035, section 4.1.1).
const HEADER_BYTES: usize = 12;
/// The type and class of a question for an IPv6 address.
const AAAA_QUESTION: [u8; 4] = [0, 28, 0, 1];
/// The DNS response code for a name that does not exist.
const NXDOMAIN: u8 = 3;

/// How long a new subaccount stays unusable after the first lookup of its name.
#[derive(Debug, Clone, Copy)]
pub struct SubaccountDelays {
    /// Time until the name resolves.
    pub name: Duration,
    /// Time until the login is accepted.
    pub login: Duration,
    /// Whether the Storage Box's own name resolves. If it does not, a client has to wait for the subaccount's name.
    pub main_name_resolves: bool,
}

impl Default for SubaccountDelays {
    fn default() -> Self {
        Self { name: Duration::from_millis(150), login: Duration::from_millis(250), main_name_resolves: true }
    }
}

struct SimulatedSubaccount {
    /// The password, until the login has been activated.
    pending_password: Option<String>,
    first_lookup: Option<Instant>,
}

struct StorageBoxDnsState {
    address: Ipv6Addr,
    delays: SubaccountDelays,
    accounts: BTreeMap<String, SimulatedSubaccount>,
    set_login: SubaccountCallback,
    api: Weak<FakeHetznerHandlerState>,
}

/// A running DNS server for a simulated Storage Box. It stops on drop.
pub struct StorageBoxDnsServer {
    state: Arc<Mutex<StorageBoxDnsState>>,
    /// The server's thread runs for as long as this reference exists.
    running: Option<Arc<()>>,
    thread: Option<JoinHandle<()>>,
}

impl StorageBoxDnsServer {
    /// Serves the names of the Storage Box at `address` on `socket`. `set_login` is called to activate or delete a
    /// login.
    ///
    /// # Panics
    /// Panics if the socket cannot be configured.
    #[must_use]
    pub fn start(socket: UdpSocket, address: Ipv6Addr, set_login: SubaccountCallback) -> Self {
        socket.set_read_timeout(Some(POLL_INTERVAL)).expect("failed to set the socket's timeout");
        let delays = SubaccountDelays::default();
        let state = Arc::new(Mutex::new(StorageBoxDnsState {
            address,
            delays,
            accounts: BTreeMap::new(),
            set_login,
            api: Weak::new(),
        }));
        let running = Arc::new(());
        let thread_state = Arc::clone(&state);
        let is_running = Arc::downgrade(&running);
        let thread = std::thread::spawn(move || serve(&socket, &thread_state, &is_running));
        Self { state, running: Some(running), thread: Some(thread) }
    }

    /// Also serves the IPv6 records in the DNS zones of `api`.
    pub fn serve_zones_of(&self, api: &FakeHetzner) {
        lock(&self.state).api = Arc::downgrade(&api.shared);
    }

    /// Changes the delays of all subaccounts. A login that has been activated stays active.
    pub fn set_delays(&self, delays: SubaccountDelays) {
        lock(&self.state).delays = delays;
    }

    /// Returns the callback through which the fake API reports created and deleted subaccounts.
    #[must_use]
    pub fn subaccount_callback(&self) -> SubaccountCallback {
        let state = Arc::clone(&self.state);
        Arc::new(move |username: &str, password: Option<&str>| {
            let mut state = lock(&state);
            if let Some(password) = password {
                let account =
                    SimulatedSubaccount { pending_password: Some(password.to_owned()), first_lookup: None };
                state.accounts.insert(username.to_owned(), account);
            } else if state
                .accounts
                .remove(username)
                .is_some_and(|account| account.pending_password.is_none())
            {
                (state.set_login)(username, None);
            }
        })
    }
}

impl Drop for StorageBoxDnsServer {
    fn drop(&mut self) {
        self.running = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn lock(state: &Mutex<StorageBoxDnsState>) -> MutexGuard<'_, StorageBoxDnsState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(socket: &UdpSocket, state: &Mutex<StorageBoxDnsState>, is_running: &Weak<()>) {
    let mut query = [0; 512];
    while is_running.strong_count() > 0 {
        if let Ok((length, client)) = socket.recv_from(&mut query)
            && let Some(response) = respond(state, &query[..length])
        {
            // A client that has gone away needs no response.
            let _ = socket.send_to(&response, client);
        }
        lock(state).activate_due_logins();
    }
}

impl StorageBoxDnsState {
    fn activate_due_logins(&mut self) {
        for (username, account) in &mut self.accounts {
            let is_due = account.first_lookup.is_some_and(|start| start.elapsed() > self.delays.login);
            if let Some(password) = account.pending_password.take_if(|_| is_due) {
                (self.set_login)(username, Some(&password));
            }
        }
    }

    fn name_exists(&mut self, name: &str) -> bool {
        let Some((username, STORAGE_BOX_DOMAIN)) = name.split_once('.') else { return false };
        match self.accounts.get_mut(username) {
            Some(account) => {
                account.first_lookup.get_or_insert_with(Instant::now).elapsed() > self.delays.name
            }
            None => self.delays.main_name_resolves && !username.contains("-sub"),
        }
    }
}

/// Returns the response to a query with one question, or `None` if the query is malformed.
fn respond(state: &Mutex<StorageBoxDnsState>, query: &[u8]) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut offset = HEADER_BYTES;
    while let length @ 1.. = usize::from(*query.get(offset)?) {
        labels.push(std::str::from_utf8(query.get(offset + 1..=offset + length)?).ok()?);
        offset += 1 + length;
    }
    let mut response = query.get(..offset + 1 + AAAA_QUESTION.len())?.to_vec();
    let name = labels.join(".");
    // The API calls this server with the project locked, so the two locks are never held together here.
    let api = lock(state).api.upgrade();
    let records = api.map(|api| api.project().resolve(&name, "AAAA")).unwrap_or_default();
    let mut addresses: Vec<Ipv6Addr> = records.iter().filter_map(|value| value.parse().ok()).collect();
    let mut state = lock(state);
    addresses.extend(state.name_exists(&name).then_some(state.address));
    let exists = !addresses.is_empty();
    addresses.retain(|_| response.ends_with(&AAAA_QUESTION));
    // The flags mark an authoritative response from a recursive server. The four section counts follow.
    let code = if exists { 0 } else { NXDOMAIN };
    response[2..HEADER_BYTES].copy_from_slice(&[
        0x85,
        0x80 | code,
        0,
        1,
        0,
        u8::try_from(addresses.len()).ok()?,
        0,
        0,
        0,
        0,
    ]);
    for address in addresses {
        let pointer_to_question = [0xc0, 12];
        let zero_ttl_and_length = [0, 0, 0, 0, 0, 16];
        response.extend(pointer_to_question.into_iter().chain(AAAA_QUESTION).chain(zero_ttl_and_length));
        response.extend(address.octets());
    }
    Some(response)
}
