//! The DNS server for the names of a simulated Storage Box. It also activates new subaccounts late, as users report of
//! the live service: the name of a new account does not exist at first, and its login is refused.
//!
//! The delays start with the first lookup of an account's name, so a client meets them however long it takes to start.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::rdata::{CNAME, NS, SOA};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};

use super::world::FakeHetznerProject;
use super::{FakeHetzner, FakeHetznerHandlerState, SubaccountCallback};

/// The domain of the host names of simulated Storage Boxes and their subaccounts.
pub const STORAGE_BOX_DOMAIN: &str = "your-storagebox.test";
/// Interval at which the server activates logins and checks whether it has been dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The name under which this server is the authoritative one of each zone.
const NAME_SERVER: &str = "ns.hetzner.test";
/// Seconds for which a resolver may remember that a name in a zone does not exist, as at Hetzner.
const NEGATIVE_TTL: u32 = 3600;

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

    /// Also serves the DNS zones of `api` with their IPv6 records and aliases.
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
        if name == NAME_SERVER {
            return true;
        }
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
    let query = Message::from_vec(query).ok()?;
    let question = query.queries.first()?;
    let name = question.name.to_ascii().trim_end_matches('.').to_lowercase();

    // The API calls this server with the project locked, so the two locks are never held together here.
    let api = lock(state).api.upgrade();
    let read = |name: &str| read_zone(&api.as_ref()?.project(), name);
    let (zone, records) = read(&name).unzip();
    let mut records = records.unwrap_or_default();
    {
        let mut state = lock(state);
        if state.name_exists(&name) {
            records.push(RData::AAAA(state.address.into()));
        }
    }

    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata.authoritative = true;
    response.metadata.recursion_available = true;
    response.metadata.recursion_desired = query.metadata.recursion_desired;
    response.add_query(question.clone());
    if records.is_empty() {
        response.metadata.response_code = ResponseCode::NXDomain;
    }
    records.retain(|data| [question.query_type, RecordType::CNAME].contains(&data.record_type()));
    response.add_answers(records.into_iter().map(|data| Record::from_rdata(question.name.clone(), 0, data)));

    // Only a recursive server follows an alias.
    if let Some(RData::CNAME(CNAME(target))) = response.answers.first().map(|record| record.data.clone())
        && query.metadata.recursion_desired
        && let Some((_, mut records)) = read(target.to_ascii().trim_end_matches('.'))
    {
        records.retain(|data| data.record_type() == question.query_type);
        response.add_answers(records.into_iter().map(|data| Record::from_rdata(target.clone(), 0, data)));
    }
    if let Some(zone) = zone.filter(|_| response.answers.is_empty()) {
        let soa = SOA::new(full_name(NAME_SERVER)?, zone.clone(), 1, 86_400, 10_800, 3_600_000, NEGATIVE_TTL);
        response.add_authority(Record::from_rdata(zone, NEGATIVE_TTL, RData::SOA(soa)));
    }
    response.to_vec().ok()
}

/// Returns the zone that contains `name`, and the records of that name.
fn read_zone(project: &FakeHetznerProject, name: &str) -> Option<(Name, Vec<RData>)> {
    let owner = full_name(name)?;
    let zone =
        project.names("zones").iter().filter_map(|zone| full_name(zone)).find(|zone| zone.zone_of(&owner))?;

    let mut records = Vec::new();
    for value in project.resolve(name, "AAAA") {
        records.push(RData::AAAA(value.parse::<Ipv6Addr>().ok()?.into()));
    }
    for value in project.resolve(name, "CNAME") {
        records.push(RData::CNAME(CNAME(full_name(&value)?)));
    }
    if zone == owner {
        records.push(RData::NS(NS(full_name(NAME_SERVER)?)));
    }
    Some((zone, records))
}

fn full_name(text: &str) -> Option<Name> {
    Name::from_ascii(format!("{}.", text.trim_end_matches('.'))).ok()
}
