//! Resolves the share's host to a list of addresses, because `mount(2)` does not resolve names and needs `ip=`.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::storage_box;

use super::io_worker::IoWorker;

/// A name resolver. Calls may block.
pub trait HostResolver: Send + Sync {
    /// Returns all addresses of `host`, each with `port`, in order of preference.
    ///
    /// # Errors
    /// Fails if the name is unknown or the name service does not respond.
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

/// The system resolver: `/etc/hosts`, DNS or whatever `nsswitch.conf` configures.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SystemResolver;

impl HostResolver for SystemResolver {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok((host, port).to_socket_addrs()?.collect())
    }
}

/// Returns the addresses of `host`, IPv6 first and otherwise in the resolver's order. An IP literal is returned without
/// a lookup. The resolver runs on the I/O `worker`, so a hung name service costs only one thread. While
/// the name of a Storage Box subaccount does not resolve, the addresses of its Storage Box are returned.
///
/// # Errors
/// Fails with `share_name_not_resolved` if the lookup fails, times out or returns no address.
pub(super) async fn resolve_host(
    worker: &IoWorker,
    resolver: Arc<dyn HostResolver>,
    host: &str,
    port: u16,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, Fault> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let fault = |cause: &str| {
        let message = format!("failed to resolve {host} from share.source: {cause}");
        Fault::new(Reason::ShareNameNotResolved, message)
    };
    let name = host.to_owned();
    let lookup = move || {
        resolver.resolve(&name, port).or_else(|err| {
            storage_box::main_host(&name).and_then(|main| resolver.resolve(&main, port).ok()).ok_or(err)
        })
    };
    let resolved = worker
        .run(&format!("resolving {host}"), timeout, lookup)
        .await
        .map_err(|err| fault(&format_chain(&err)))?
        .map_err(|err| fault(&format_chain(&err)))?;

    let addresses = dedup_ipv6_first(resolved);
    if addresses.is_empty() {
        return Err(fault("the lookup returned no addresses"));
    }
    Ok(addresses)
}

fn dedup_ipv6_first(resolved: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses = Vec::with_capacity(resolved.len());
    for address in resolved {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses.sort_by_key(SocketAddr::is_ipv4);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FakeResolver(Result<Vec<&'static str>, io::ErrorKind>);

    impl HostResolver for FakeResolver {
        fn resolve(&self, _host: &str, _port: u16) -> io::Result<Vec<SocketAddr>> {
            let texts = self.0.clone()?;
            Ok(texts.iter().map(|text| text.parse().unwrap()).collect())
        }
    }

    /// A resolver that knows only the main name of a Storage Box.
    struct MainHostResolver;

    impl HostResolver for MainHostResolver {
        fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
            let address = (host == "u1.your-storagebox.de").then(|| SocketAddr::from(([192, 0, 2, 1], port)));
            address.map(|address| vec![address]).ok_or_else(|| io::ErrorKind::NotFound.into())
        }
    }

    #[tokio::test]
    async fn subaccount_whose_name_does_not_resolve_is_reached_at_the_address_of_its_storage_box() {
        let worker = IoWorker::new("test-resolve");
        let resolve =
            |host| resolve_host(&worker, Arc::new(MainHostResolver), host, 445, Duration::from_secs(60));
        assert_eq!(resolve("u1-sub2.your-storagebox.de").await.unwrap()[0].to_string(), "192.0.2.1:445");
        let fault = resolve("u2-sub2.your-storagebox.de").await.unwrap_err();
        assert!(fault.message.contains("failed to resolve u2-sub2."), "{fault:?}");
    }

    async fn resolve_with(
        host: &str,
        resolved: Result<Vec<&'static str>, io::ErrorKind>,
    ) -> Result<Vec<String>, Fault> {
        let worker = IoWorker::new("resolve-test");
        let result =
            resolve_host(&worker, Arc::new(FakeResolver(resolved)), host, 445, Duration::from_secs(60))
                .await?;
        Ok(result.iter().map(ToString::to_string).collect())
    }

    #[tokio::test]
    async fn ip_literals_bypass_the_dns_resolver() {
        let not_found = || Err(io::ErrorKind::NotFound);
        assert_eq!(resolve_with("192.0.2.1", not_found()).await.unwrap(), ["192.0.2.1:445"]);
        assert_eq!(resolve_with("2001:db8::1", not_found()).await.unwrap(), ["[2001:db8::1]:445"]);
    }

    #[tokio::test]
    async fn dns_results_are_deduplicated_and_ordered_ipv6_first() {
        let resolved = vec!["192.0.2.1:445", "[2001:db8::2]:445", "[2001:db8::1]:445", "192.0.2.1:445"];
        assert_eq!(
            resolve_with("box.example", Ok(resolved)).await.unwrap(),
            ["[2001:db8::2]:445", "[2001:db8::1]:445", "192.0.2.1:445"]
        );
    }

    #[tokio::test]
    async fn unknown_host_name_and_empty_dns_result_fail_as_not_resolved() {
        for resolved in [Err(io::ErrorKind::NotFound), Ok(vec![])] {
            let fault = resolve_with("box.invalid", resolved).await.unwrap_err();
            assert_eq!(fault.reason, Reason::ShareNameNotResolved);
            assert!(fault.message.contains("box.invalid"), "{fault}");
        }
    }

    #[test]
    fn system_resolver_resolves_localhost() {
        let result = SystemResolver.resolve("localhost", 445).unwrap();
        assert!(result.iter().all(|address| address.ip().is_loopback() && address.port() == 445));
        assert!(!result.is_empty());
    }
}
