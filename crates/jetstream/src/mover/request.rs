//! The requests that change replicas.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::account::GLOBAL_ACCOUNT;
use forest_core::nats::monitor::{ConsumerConfig, RetentionPolicy, StreamConfig};
use forest_core::nats::quirks;
use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::suspended_limits::LimitSuspension;
use forest_core::streams::{InventoryStream, format_count, format_name_list};
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::api::API_REQUEST_TIMEOUT;
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use crate::hedge::hedge_request;
use crate::leadership::{GroupName, LeaderMover};
use crate::source_position::SourcePinOutcome;
use crate::system::peer_id;

/// Number of consumers of one stream for which requests are in flight at once.
const MAX_CONCURRENT_CONSUMERS: usize = 32;

/// One step of a stream's move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MoveRequest {
    /// Stores the position of the stream's sources. See [`crate::source_position`].
    PinSources,
    /// Sets the stream's count. A scale-down keeps the leader. Since 2.15, it drops the servers in `dropping` if they
    /// are evacuated while it is in progress.
    Scale { setting: ReplicaSetting, dropping: Vec<String> },
    /// Makes this node the stream's leader.
    TransferLeader(String),
    /// Changes these consumers, by name.
    Consumers(BTreeMap<String, ConsumerRequest>),
    /// Has the servers copy the replica on `from` to a server that matches `tags`, and then drop it.
    Move { from: String, tags: Vec<String> },
    /// The same for any free server, without the system account. It needs 2.15.
    EvacuateReplica(String),
    /// Takes all replicas off this server, even those for which there is no free one. It needs 2.15.
    EvacuateServer(String),
    /// Drops the replica on this server at once. The meta leader builds a new one on a free server.
    PeerRemove(String),
    /// Sends this request, which adds a replica, while an interest stream has limits retention. It needs 2.15.
    ///
    /// A new replica gets its consumers last, and with interest retention it skips every message until then. However, the
    /// servers defer a change to interest retention until the consumers have arrived, so it is requested again at once
    /// (`findings/nats-server-skips-interest-messages-on-a-new-replica.sh`). Waiting would be unsafe, because a mirror that
    /// connects to a limits stream leaves a consumer that later empties a replica.
    WithoutInterest(Box<Self>),
    /// Restores the retention after such a request was interrupted.
    ResumeInterest,
    /// Restores the limits that such a request has [suspended](forest_core::streams::suspended_limits).
    ResumeLimits,
}

/// A change of one consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ConsumerRequest {
    Scale(ReplicaSetting),
    TransferLeader(String),
    /// Deletes a consumer that its client can replace.
    Delete,
}

impl MoveRequest {
    pub(super) fn changes_replicas(&self) -> bool {
        match self {
            Self::PinSources | Self::TransferLeader(_) | Self::ResumeInterest | Self::ResumeLimits => false,
            Self::Consumers(requests) => {
                requests.values().any(|request| matches!(request, ConsumerRequest::Scale(_)))
            }
            _ => true,
        }
    }

    /// Returns the delay before the request is repeated if it has had no visible effect. It is short for requests that
    /// do nothing once they have been applied.
    pub(super) fn repeat_delay(&self) -> Duration {
        match self {
            Self::WithoutInterest(request) => request.repeat_delay(),
            Self::PinSources
            | Self::ResumeInterest
            | Self::ResumeLimits
            | Self::Scale { .. }
            | Self::TransferLeader(_)
            | Self::Consumers(_) => Duration::from_secs(3),
            _ => Duration::from_secs(20),
        }
    }
}

impl fmt::Display for MoveRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PinSources => write!(f, "storing the position of its sources"),
            Self::Scale { setting, .. } => {
                write!(f, "scaling it to {}", format_count(setting.count as u64, "replica"))
            }
            Self::TransferLeader(node) => write!(f, "making {node} its leader"),
            Self::Consumers(requests) => {
                let describe = |(name, request): (&String, &ConsumerRequest)| match request {
                    ConsumerRequest::Scale(setting) => format!("{name} to num_replicas {}", setting.count),
                    ConsumerRequest::TransferLeader(node) => format!("{name} to leader {node}"),
                    ConsumerRequest::Delete => format!("{name} is deleted, because it has no leader"),
                };
                let changes: Vec<_> = requests.iter().map(describe).collect();
                write!(f, "changing its consumers: {}", format_name_list(&changes))
            }
            Self::Move { from, .. } | Self::EvacuateReplica(from) => {
                write!(f, "moving its replica off {from}")
            }
            Self::EvacuateServer(server) => write!(f, "evacuating {server}"),
            Self::PeerRemove(server) => write!(f, "replacing its replica on {server}"),
            Self::WithoutInterest(request) => write!(f, "{request}"),
            Self::ResumeInterest => write!(f, "restoring its interest retention"),
            Self::ResumeLimits => write!(f, "restoring its limits"),
        }
    }
}

/// Sends the requests of one round.
pub(super) struct MoveRequestSender<'a> {
    nats: &'a NatsClient,
    system: Option<&'a NatsClient>,
    leaders: &'a LeaderMover,
    /// The result of the request that all streams share.
    server_evacuation: OnceCell<NatsResult<()>>,
}

impl<'a> MoveRequestSender<'a> {
    pub(super) fn new(
        nats: &'a NatsClient,
        system: Option<&'a NatsClient>,
        leaders: &'a LeaderMover,
    ) -> Self {
        Self { nats, system, leaders, server_evacuation: OnceCell::new() }
    }

    /// Sends `request`, which was planned from `stream`. A count that has changed since then is left alone, because an
    /// application's update wins.
    pub(super) async fn send(&self, stream: &InventoryStream, request: &MoveRequest) -> NatsResult<()> {
        let name = stream.name.as_str();
        match request {
            MoveRequest::PinSources => match self.nats.pin_source_positions(name).await? {
                SourcePinOutcome::NotNeeded | SourcePinOutcome::Pinned => Ok(()),
                SourcePinOutcome::SourcesBehind => Err(NatsServerRequestError::new(
                    name,
                    "a source is disconnected or behind, so a new replica would read it again from the start",
                )),
            },
            MoveRequest::Scale { setting, dropping } => self.scale_stream(stream, *setting, dropping).await,
            MoveRequest::TransferLeader(node) => self.transfer_leader(GroupName::stream(name), node).await,
            MoveRequest::Consumers(requests) => self.change_consumers(stream, requests).await,
            MoveRequest::Move { from, tags } => {
                let (nats, name) = self.nats.resolve(name).await?;
                let subject = format!("ACCOUNT.STREAM.MOVE.{}.{name}", server_account(&nats).await?);
                self.system()?
                    .jetstream_request(&subject, &json!({"server": from, "tags": tags}))
                    .await
                    .map(drop)
            }
            MoveRequest::EvacuateReplica(server) => self.change_peer("EVACUATE", name, server).await,
            MoveRequest::PeerRemove(server) => self.change_peer("REMOVE", name, server).await,
            MoveRequest::WithoutInterest(request) => {
                self.suspend_interest(name).await?;
                if matches!(**request, MoveRequest::Move { .. }) {
                    self.wait_until_reconfigured(name).await;
                }

                let result = Box::pin(self.send(stream, request)).await;
                result.and(self.resume_interest(name).await)
            }
            MoveRequest::ResumeInterest => self.resume_interest(name).await,
            MoveRequest::ResumeLimits => self.resume_limits(name).await,
            MoveRequest::EvacuateServer(server) => {
                let body = json!({"peer": "", "peer_id": peer_id(server)});
                let evacuate =
                    || async { self.system()?.jetstream_request("SERVER.EVACUATE", &body).await.map(drop) };
                self.server_evacuation.get_or_init(evacuate).await.clone()
            }
        }
    }

    /// Waits briefly for the last update of `stream` to take effect, because the servers refuse a move until then.
    async fn wait_until_reconfigured(&self, stream: &str) {
        let poller = Poller::new(API_REQUEST_TIMEOUT, Duration::from_millis(50));
        while let Ok(info) = self.nats.stream_info(stream).await
            && info.cluster.is_some_and(|cluster| cluster.desired.is_some())
            && poller.pause().await
        {}
    }

    async fn suspend_interest(&self, stream: &str) -> NatsResult<()> {
        match self.suspend_interest_with(stream, LimitSuspension::Lift).await {
            // The account may require `max_bytes`.
            Err(err) if matches!(err.cause, NatsRequestErrorCause::Api(_)) => {
                self.suspend_interest_with(stream, LimitSuspension::DiscardNew).await
            }
            result => result,
        }
    }

    async fn suspend_interest_with(&self, stream: &str, suspension: LimitSuspension) -> NatsResult<()> {
        let suspend = |config: &mut StreamConfig| {
            config.suspend_interest();
            config.suspend_limits(suspension);
        };
        self.nats.update_stream(stream, suspend).await
    }

    async fn resume_limits(&self, stream: &str) -> NatsResult<()> {
        let mut info = hedge_request(|| self.nats.stream_info(stream)).await?;
        let is_moving = info.cluster.is_some_and(|cluster| cluster.desired.is_some());
        if !is_moving && info.config.resume_limits().is_some() {
            self.nats.send_stream_config(stream, &info.config).await?;
        }
        Ok(())
    }

    async fn resume_interest(&self, stream: &str) -> NatsResult<()> {
        let mut config = hedge_request(|| self.nats.stream_info(stream)).await?.config;
        if config.is_interest_suspended() {
            config.resume_interest();
            self.nats.send_stream_config(stream, &config).await?;
        }
        Ok(())
    }

    async fn scale_stream(
        &self,
        stream: &InventoryStream,
        setting: ReplicaSetting,
        dropping: &[String],
    ) -> NatsResult<()> {
        let group = &stream.replication;
        let mut info = hedge_request(|| self.nats.stream_info(&stream.name)).await?;
        // A scale-down keeps whichever replica leads.
        let has_same_leader = info.cluster.is_none_or(|cluster| Some(cluster.leader) == group.leader);
        if info.config.replica_setting() != group.configured || !has_same_leader {
            return Ok(());
        }

        info.config.set_replica_setting(setting);
        info.config.resume_interest();
        self.nats.send_stream_config(&stream.name, &info.config).await?;

        for server in dropping {
            // This is refused if the scale-down has already dropped the peer.
            let _ = self.change_peer("EVACUATE", &stream.name, server).await;
        }
        Ok(())
    }

    async fn change_consumers(
        &self,
        stream: &InventoryStream,
        requests: &BTreeMap<String, ConsumerRequest>,
    ) -> NatsResult<()> {
        // The journal of a consumer is read together with the count of its stream.
        let config = hedge_request(|| self.nats.stream_info(&stream.name)).await?.config;
        if config.replica_setting() != stream.replication.configured {
            return Ok(());
        }
        let jobs: Vec<_> =
            requests.iter().map(|(name, request)| self.change_consumer(stream, name, request)).collect();
        let results: Vec<_> = stream::iter(jobs).buffer_unordered(MAX_CONCURRENT_CONSUMERS).collect().await;
        let mut errors = results.into_iter().filter_map(Result::err);
        errors.find(|err| !err.is(NatsApiErrorKind::ConsumerNotFound)).map_or(Ok(()), Err)
    }

    /// The next round shows the outcome, and repeats the request if necessary.
    async fn transfer_leader(&self, group: GroupName<'_>, successor: &str) -> NatsResult<()> {
        self.leaders.transfer(self.nats, group, successor).await.map(drop)
    }

    async fn change_consumer(
        &self,
        stream: &InventoryStream,
        name: &str,
        request: &ConsumerRequest,
    ) -> NatsResult<()> {
        match request {
            ConsumerRequest::TransferLeader(node) => {
                self.transfer_leader(GroupName::consumer(&stream.name, name), node).await
            }
            ConsumerRequest::Delete => self
                .nats
                .stream_request("CONSUMER.DELETE", &stream.name, Some(name), &Value::Null)
                .await
                .map(drop),
            ConsumerRequest::Scale(setting) => {
                let mut config = hedge_request(|| self.nats.consumer_info(&stream.name, name)).await?.config;
                let planned_from = stream.consumer(name).map(|consumer| consumer.replication.configured);
                if planned_from != Some(config.replica_setting()) {
                    return Ok(());
                }
                config.set_replica_setting(*setting);
                if config.durable_name.is_none() && self.needs_durable_name(stream) {
                    return self.scale_as_durable(&stream.name, name, config).await;
                }
                self.nats.send_consumer_config(&stream.name, name, config).await
            }
        }
    }

    /// Returns whether a consumer of `stream` must have a durable name while it is scaled. Those of a work queue or an
    /// interest stream follow their stream instead.
    fn needs_durable_name(&self, stream: &InventoryStream) -> bool {
        let has_limits_retention =
            stream.settings.as_ref().is_some_and(|settings| settings.retention == RetentionPolicy::Limits);
        let version = self.nats.client().server_info().version.parse();
        has_limits_retention && version.is_ok_and(quirks::needs_durable_name_to_scale)
    }

    /// Gives a consumer without a durable name its new `config`, and lends it such a name for the change of its replicas.
    /// If this is interrupted, the consumer keeps the name, and still expires without a client.
    async fn scale_as_durable(&self, stream: &str, name: &str, config: ConsumerConfig) -> NatsResult<()> {
        let durable = ConsumerConfig {
            durable_name: Some(name.to_owned()),
            // For a durable consumer, 0 would mean the count of its stream.
            num_replicas: config.num_replicas.max(1),
            ..config.clone()
        };
        match self.nats.send_consumer_config(stream, name, durable).await {
            Err(refusal) if matches!(refusal.cause, NatsRequestErrorCause::Api(_)) => Err(refusal),
            // A request can take effect without a response, so the name is always taken back.
            _ => self.nats.send_consumer_config(stream, name, config).await,
        }
    }

    async fn change_peer(&self, verb: &str, stream: &str, server: &str) -> NatsResult<()> {
        self.nats
            .stream_request(&format!("STREAM.PEER.{verb}"), stream, None, &json!({"peer": server}))
            .await
            .map(drop)
    }

    fn system(&self) -> NatsResult<&NatsClient> {
        self.system.ok_or_else(|| NatsServerRequestError::new("the move", "it needs the system account"))
    }
}

/// Asks the server for its name for the account of `nats`. The default account is `$G` in some forests.
async fn server_account(nats: &NatsClient) -> NatsResult<String> {
    let response = nats.request("$SYS.REQ.USER.INFO", "".into(), API_REQUEST_TIMEOUT).await?;
    Ok(response["data"]["account"].as_str().unwrap_or(GLOBAL_ACCOUNT).to_owned())
}
