//! Resolves the share's host to a list of addresses, because `mount(2)` does not resolve names and needs `ip=`.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;

use super::lane::Lane;
use crate::fault::{Fault, chain};

/// A name resolver. Calls may block.
pub trait Resolver: Send + Sync {
    /// Returns all addresses of `host`, each with `port`, in order of preference.
    ///
    /// # Errors
    /// Fails if the name is unknown or the name service does not respond.
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

/// The system resolver: `/etc/hosts`, DNS or whatever `nsswitch.conf` configures.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok((host, port).to_socket_addrs()?.collect())
    }
}

/// Returns the addresses of `host`, IPv6 first and otherwise in the resolver's order. An IP literal is returned without
/// a lookup. The resolver runs on the I/O `worker`, so a hung name service costs only one thread.
///
/// # Errors
/// Fails with `share_name_not_resolved` if the lookup fails, times out or returns no address.
pub async fn addresses(
    lane: &Lane,
    resolver: Arc<dyn Resolver>,
    host: &str,
    port: u16,
    deadline: Duration,
) -> Result<Vec<SocketAddr>, Fault> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let fault = |why: &str| {
        let message = format!("failed to resolve {host} from share.source: {why}");
        Fault::new(Reason::ShareNameNotResolved, message)
    };
    let name = host.to_owned();
    let answer = lane
        .run(&format!("resolving {host}"), deadline, move || resolver.resolve(&name, port))
        .await
        .map_err(|err| fault(&chain(&err)))?
        .map_err(|err| fault(&chain(&err)))?;
    let addresses = in_order(answer);
    if addresses.is_empty() {
        return Err(fault("the lookup returned no addresses"));
    }
    Ok(addresses)
}

fn in_order(answer: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses = Vec::with_capacity(answer.len());
    for address in answer {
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

    struct Answers(Result<Vec<&'static str>, io::ErrorKind>);

    impl Resolver for Answers {
        fn resolve(&self, _host: &str, _port: u16) -> io::Result<Vec<SocketAddr>> {
            let texts = self.0.clone()?;
            Ok(texts.iter().map(|text| text.parse().unwrap()).collect())
        }
    }

    async fn ask(host: &str, answer: Result<Vec<&'static str>, io::ErrorKind>) -> Result<Vec<String>, Fault> {
        let lane = Lane::new("resolve-test");
        let found = addresses(&lane, Arc::new(Answers(answer)), host, 445, Duration::from_secs(60)).await?;
        Ok(found.iter().map(ToString::to_string).collect())
    }

    #[tokio::test]
    async fn ip_literals_bypass_the_resolver() {
        let nobody = || Err(io::ErrorKind::NotFound);
        assert_eq!(ask("192.0.2.1", nobody()).await.unwrap(), ["192.0.2.1:445"]);
        assert_eq!(ask("2001:db8::1", nobody()).await.unwrap(), ["[2001:db8::1]:445"]);
    }

    #[tokio::test]
    async fn addresses_are_deduplicated_with_ipv6_first() {
        let answer = vec!["192.0.2.1:445", "[2001:db8::2]:445", "[2001:db8::1]:445", "192.0.2.1:445"];
        assert_eq!(
            ask("box.example", Ok(answer)).await.unwrap(),
            ["[2001:db8::2]:445", "[2001:db8::1]:445", "192.0.2.1:445"]
        );
    }

    #[tokio::test]
    async fn unknown_name_and_empty_result_fail_as_not_resolved() {
        for answer in [Err(io::ErrorKind::NotFound), Ok(vec![])] {
            let fault = ask("box.invalid", answer).await.unwrap_err();
            assert_eq!(fault.reason, Reason::ShareNameNotResolved);
            assert!(fault.message.contains("box.invalid"), "{fault}");
        }
    }

    #[test]
    fn system_resolver_resolves_localhost() {
        let found = SystemResolver.resolve("localhost", 445).unwrap();
        assert!(found.iter().all(|address| address.ip().is_loopback() && address.port() == 445));
        assert!(!found.is_empty());
    }
}
