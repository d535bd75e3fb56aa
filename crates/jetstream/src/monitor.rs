//! Client for the HTTP monitoring port of nats-server (8222). The responses are in [`forest_core::nats::monitor`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use forest_basics::error::root_cause_message;
use forest_basics::http::{self, BodyReadError};
use forest_core::nats::monitor::{
    Accstatz, Connz, ConnzEntry, Healthz, HealthzDetails, Jsz, Raftz, Routez, StreamDetail, Varz,
};
use reqwest::{Client, StatusCode};
use serde::de::DeserializeOwned;

use crate::error::{NatsResult, NatsServerRequestError};

/// Maximum response size in bytes. It is small because hundreds of peers may be queried at once, and any program could
/// be listening at a peer's address.
const MAX_PEER_RESPONSE_BYTES: usize = 256 << 10;
/// Maximum response size in bytes for endpoints that are queried only on the local server. Even a large forest stays
/// far below it.
const MAX_LOCAL_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum number of `/healthz` requests while the response is inconclusive.
const MAX_HEALTHZ_ATTEMPTS: usize = 5;
const CONNZ_PATH: &str = "/connz?limit=256";
const CLOSED_CONNZ_PATH: &str = "/connz?state=closed&sort=stop&limit=256";
const ROUTEZ_PATH: &str = "/routez";
const JSZ_STREAMS_WITH_CONFIG_PATH: &str = "/jsz?accounts=true&streams=true&config=true";
const JSZ_CONSUMERS_PATH: &str = "/jsz?accounts=true&streams=true&consumers=true&config=true&raft=true";
const RAFTZ_PATH: &str = "/raftz";
const HEALTHZ_DETAILS_PATH: &str = "/healthz?details=true";
/// Maximum size in bytes of a response that grows with the streams or consumers. Each takes up to about 1 kB.
const MAX_LISTING_RESPONSE_BYTES: usize = 32 << 20;

/// HTTP client for the monitoring port of any server. It keeps connections open between probes.
#[derive(Debug, Clone)]
pub struct MonitoringClient {
    http: Client,
    request_timeout: Duration,
}

impl MonitoringClient {
    /// Creates an HTTP client for the monitoring port that uses `request_timeout` as the timeout for each request.
    ///
    /// # Errors
    /// Fails if the HTTP library cannot be initialized.
    pub fn new(request_timeout: Duration) -> Result<Self, reqwest::Error> {
        Ok(Self { http: http::plain_client(request_timeout)?, request_timeout })
    }

    /// Returns the timeout for each request.
    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Fetches `/varz` from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn varz(&self, addr: SocketAddr) -> NatsResult<Varz> {
        let varz: Varz = self.get_json(addr, "/varz").await?;
        // Any JSON object parses, but every nats-server has a name.
        if varz.server_name.is_empty() {
            return Err(request_error(
                addr,
                "/varz",
                "not a valid nats-server response: it has no server name",
            ));
        }
        Ok(varz)
    }

    /// Fetches `/healthz` from the server at `addr`, checking only the server itself and that JetStream is enabled. The
    /// body is parsed regardless of the HTTP status, because it describes the error.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn healthz(&self, addr: SocketAddr) -> NatsResult<Healthz> {
        self.healthz_with_retry(addr, "/healthz?js-enabled-only=true").await
    }

    async fn healthz_with_retry(&self, addr: SocketAddr, path: &str) -> NatsResult<Healthz> {
        for _ in 1..MAX_HEALTHZ_ATTEMPTS {
            let response: Healthz = self.get_json(addr, path).await?;
            if !response.is_inconclusive() {
                return Ok(response);
            }
        }
        self.get_json(addr, path).await
    }

    /// Checks that the server at `addr` has applied everything that the meta group committed while the server was down.
    ///
    /// # Errors
    /// Fails if the server has not caught up yet or does not respond.
    pub async fn check_caught_up(&self, addr: SocketAddr) -> NatsResult<()> {
        const PATH: &str = "/healthz?js-meta-only=true";
        let response = self.healthz_with_retry(addr, PATH).await?;
        if response.status == "ok" { Ok(()) } else { Err(request_error(addr, PATH, &response.error)) }
    }

    /// Returns whether the server at `addr` has applied every change to the meta group that it knows to be committed.
    /// [`Self::check_caught_up`] also passes while the server is only making progress towards that (seen with 2.12.8).
    pub async fn has_applied_meta_log(&self, addr: SocketAddr) -> bool {
        let raftz: serde_json::Value = self.get_json(addr, "/raftz?group=_meta_").await.unwrap_or_default();
        let index = |name: &str| raftz["$SYS"]["_meta_"][name].as_u64();
        index("committed").is_some() && index("applied") >= index("committed")
    }

    /// Returns whether the server at `addr` reports that it has had no meta leader since it started.
    pub async fn has_never_had_meta_leader(&self, addr: SocketAddr) -> bool {
        let raftz: serde_json::Value = self.get_json(addr, "/raftz?group=_meta_").await.unwrap_or_default();
        raftz["$SYS"]["_meta_"]["ever_had_leader"] == false
    }

    /// Returns whether the full `/healthz` of the server at `addr` reports a write error of the meta group, a consumer
    /// or a stream. Names cannot imitate that text, because they contain no spaces.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn has_write_error(&self, addr: SocketAddr) -> NatsResult<bool> {
        Ok(self
            .healthz_details(addr)
            .await?
            .errors
            .iter()
            .any(|error| error.error.contains(" write error: ")))
    }

    /// Fetches the full `/healthz` from the server at `addr`, which logs a warning if it finds an error.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn healthz_details(&self, addr: SocketAddr) -> NatsResult<HealthzDetails> {
        self.get_json(addr, HEALTHZ_DETAILS_PATH).await
    }

    /// Fetches `/jsz` from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn jsz(&self, addr: SocketAddr) -> NatsResult<Jsz> {
        self.get_json(addr, "/jsz").await
    }

    /// Returns the streams that the server at `addr` has a replica of.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn streams_with_config(&self, addr: SocketAddr) -> NatsResult<Vec<StreamDetail>> {
        Ok(self.get_json::<Jsz>(addr, JSZ_STREAMS_WITH_CONFIG_PATH).await?.into_streams().collect())
    }

    /// Fetches `/jsz` with all streams, consumers and their configurations from the server at `addr`, and decodes the
    /// fields of `T`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn jsz_with_consumers<T: DeserializeOwned>(&self, addr: SocketAddr) -> NatsResult<T> {
        self.get_json(addr, JSZ_CONSUMERS_PATH).await
    }

    /// Fetches `/raftz` for the default account from the server at `addr`.
    ///
    /// # Errors
    /// Fails if the server does not respond in time.
    pub async fn raftz(&self, addr: SocketAddr, account: &str) -> NatsResult<Raftz> {
        self.get_json(addr, &format!("{RAFTZ_PATH}?acc={account}")).await
    }

    /// Fetches `/connz` with the 256 oldest connections from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn connz(&self, addr: SocketAddr) -> NatsResult<Connz> {
        self.get_json(addr, CONNZ_PATH).await
    }

    /// Returns the open connection `cid` of the server at `addr` with the counters of its subscriptions, if it exists.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn connection(&self, addr: SocketAddr, cid: u64) -> NatsResult<Option<ConnzEntry>> {
        let connz: Connz = self.get_json(addr, &format!("/connz?subs=detail&cid={cid}")).await?;
        Ok(connz.connections.into_iter().next())
    }

    /// Fetches `/stacksz`, the stacks of all goroutines in the process of the server at `addr`.
    ///
    /// # Errors
    /// Fails if no response arrives in time.
    pub async fn stacks(&self, addr: SocketAddr) -> NatsResult<String> {
        let url = format!("http://{}/stacksz", dial_address(addr));
        let (_, body) = self.get_bytes(&url, MAX_LISTING_RESPONSE_BYTES).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Fetches `/connz` with the 256 connections that were closed last from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn closed_connections(&self, addr: SocketAddr) -> NatsResult<Connz> {
        self.get_json(addr, CLOSED_CONNZ_PATH).await
    }

    /// Fetches `/accstatz` with all accounts from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn account_traffic(&self, addr: SocketAddr) -> NatsResult<Accstatz> {
        self.get_json(addr, "/accstatz?unused=true").await
    }

    /// Fetches `/varz` with all of its fields from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn complete_varz(&self, addr: SocketAddr) -> NatsResult<serde_json::Value> {
        self.get_json(addr, "/varz").await
    }

    /// Fetches `/connz` with the newest `limit` connections and their users from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn newest_connections(&self, addr: SocketAddr, limit: usize) -> NatsResult<Connz> {
        self.get_json(addr, &format!("/connz?sort=uptime&auth=true&limit={limit}")).await
    }

    /// Fetches `/routez` from the server at `addr`.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn routez(&self, addr: SocketAddr) -> NatsResult<Routez> {
        self.get_json(addr, ROUTEZ_PATH).await
    }

    async fn get_json<T: DeserializeOwned>(&self, addr: SocketAddr, path: &str) -> NatsResult<T> {
        let url = format!("http://{}{path}", dial_address(addr));
        let max_bytes = match path {
            _ if path.starts_with("/jsz?") || path.starts_with(RAFTZ_PATH) => MAX_LISTING_RESPONSE_BYTES,
            HEALTHZ_DETAILS_PATH => MAX_LISTING_RESPONSE_BYTES,
            CONNZ_PATH | CLOSED_CONNZ_PATH | ROUTEZ_PATH => MAX_LOCAL_RESPONSE_BYTES,
            _ => MAX_PEER_RESPONSE_BYTES,
        };
        let (status, body) = self.get_bytes(&url, max_bytes).await?;
        let parsed = serde_json::from_slice(&body).map_err(|err| match status {
            StatusCode::OK => format!("not a valid nats-server response: {err}"),
            status => format!("HTTP status {status}"),
        });
        parsed.map_err(|cause| NatsServerRequestError::new(url, cause))
    }

    async fn get_bytes(&self, url: &str, max_bytes: usize) -> NatsResult<(StatusCode, Vec<u8>)> {
        let describe_error = |err: reqwest::Error| {
            let cause = if err.is_timeout() {
                format!("no response within {} ms", self.request_timeout.as_millis())
            } else {
                root_cause_message(&err.without_url())
            };
            NatsServerRequestError::new(url, cause)
        };
        let response = self.http.get(url).send().await.map_err(describe_error)?;
        let status = response.status();
        match http::read_body(response, max_bytes).await {
            Ok(body) => Ok((status, body)),
            Err(BodyReadError::Transport(err)) => Err(describe_error(err)),
            Err(BodyReadError::TooLarge { .. }) => {
                Err(NatsServerRequestError::new(url, format!("response exceeds {} KiB", max_bytes >> 10)))
            }
        }
    }
}

/// Returns the address to dial for a listen address, replacing an unspecified IP with loopback.
pub fn dial_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

fn request_error(addr: SocketAddr, path: &str, cause: &str) -> NatsServerRequestError {
    NatsServerRequestError::new(format!("http://{}{path}", dial_address(addr)), cause)
}

#[cfg(test)]
mod tests;
