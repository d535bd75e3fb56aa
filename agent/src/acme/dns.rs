//! Finds the addresses that a CA gets for a host name.
//!
//! The CA asks the name's authoritative servers. The system's resolver would instead repeat "no such name" for as long as
//! the zone allows, which is an hour at Hetzner, and every new node asks before its record exists.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::net::lookup_host;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ALIASES: usize = 8;

/// The addresses of a name, according to one server.
pub(super) type Addresses = BTreeSet<IpAddr>;

/// Returns the answer of each authoritative server of `hostname` that can be reached. They differ while a change spreads.
pub(super) async fn ask_authoritative_servers(hostname: &str) -> Vec<Addresses> {
    let lookup = timeout(LOOKUP_TIMEOUT, follow_aliases(hostname));
    lookup.await.ok().flatten().unwrap_or_default()
}

/// Returns the answer of the system's resolver, which is empty after any failure.
pub(super) async fn ask_system(hostname: &str) -> Addresses {
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((hostname, 0))).await else {
        return Addresses::new();
    };
    found.map(|address| address.ip()).collect()
}

async fn follow_aliases(hostname: &str) -> Option<Vec<Addresses>> {
    let system = TokioResolver::builder_tokio().ok()?.build().ok()?;
    let mut name = Name::from_ascii(hostname).ok()?;
    name.set_fqdn(true);

    for _ in 0..MAX_ALIASES {
        let servers = find_servers(&system, &name).await?;
        let responses = join_all(servers.into_iter().map(|server| ask_server(server, &name))).await;

        let mut answers = Vec::new();
        let mut alias = None;
        for record in responses.into_iter().flatten() {
            match record {
                NameRecords::Addresses(addresses) => answers.push(addresses),
                NameRecords::Alias(target) => alias = Some(target),
            }
        }
        let Some(target) = alias else { return Some(answers) };
        name = target;
    }
    None
}

/// Returns the addresses of the name servers of the closest zone that contains `name`.
async fn find_servers(system: &TokioResolver, name: &Name) -> Option<Addresses> {
    let mut zone = name.clone();
    while !zone.is_root() {
        let mut addresses = Addresses::new();
        for record in query(system, &zone, RecordType::NS).await.ok()? {
            if let RData::NS(server) = record {
                addresses.extend(query_addresses(system, &server.0).await.unwrap_or_default());
            }
        }
        if !addresses.is_empty() {
            return Some(addresses);
        }
        zone = zone.base_name();
    }
    None
}

/// The answer of an authoritative server for a name.
enum NameRecords {
    Addresses(Addresses),
    Alias(Name),
}

async fn ask_server(server: IpAddr, name: &Name) -> Result<NameRecords, NetError> {
    let config = ResolverConfig::from_name_servers(vec![NameServerConfig::udp_and_tcp(server)]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.timeout = SERVER_TIMEOUT;
    options.attempts = 1;
    options.recursion_desired = false;
    options.use_hosts_file = ResolveHosts::Never;
    let resolver = builder.build()?;

    if let Some(RData::CNAME(target)) = query(&resolver, name, RecordType::CNAME).await?.pop() {
        return Ok(NameRecords::Alias(target.0));
    }
    query_addresses(&resolver, name).await.map(NameRecords::Addresses)
}

async fn query_addresses(resolver: &TokioResolver, name: &Name) -> Result<Addresses, NetError> {
    let mut records = query(resolver, name, RecordType::AAAA).await?;
    records.extend(query(resolver, name, RecordType::A).await?);
    Ok(records.iter().filter_map(RData::ip_addr).collect())
}

/// Returns the records of `name` itself, without those of a name for which it is an alias.
async fn query(resolver: &TokioResolver, name: &Name, kind: RecordType) -> Result<Vec<RData>, NetError> {
    match resolver.lookup(name.clone(), kind).await {
        Ok(lookup) => {
            let own = lookup.answers().iter().filter(|record| record.name == *name);
            Ok(own.map(|record| record.data.clone()).collect())
        }
        Err(err) if err.is_no_records_found() => Ok(Vec::new()),
        Err(err) => Err(err),
    }
}
