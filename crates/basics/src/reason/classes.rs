//! Classifies the reasons of health checks by what they mean for a command that waits for a node.

use super::Reason;

impl Reason {
    /// Returns whether a health check also has this reason during a normal start, grow, rotation or shrink. Events and
    /// progress lines show such a state only if it lasts.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Starting
                | Self::AddressNone
                | Self::ShareNotMounted
                | Self::EntryMissing
                | Self::EntryDrifted
                | Self::SecretsMissing
                | Self::FirewallDrifted
                | Self::TunnelDrifted
                | Self::TunnelNoHandshake
                | Self::EngineWaitsForRegistry
                | Self::WaitsForFounder
                | Self::EngineStarting
                | Self::EngineStopped
                | Self::EngineReloadUnconfirmed
                | Self::NatsUnreachable
                | Self::NatsUnhealthy
                | Self::StoreLoading
                | Self::NatsNoRoundTrip
                | Self::JetstreamNoLeader
                | Self::JetstreamApiUnreachable
                | Self::NotMember
                | Self::MemberNotCurrent
                | Self::WitnessDown
                | Self::PeerUnreachable
                | Self::PeerNoRoute
                | Self::IngressUnavailable
                | Self::TlsPortUnavailable
                | Self::PrivatePortUnavailable
                | Self::Leaving
                | Self::NimsforestPreparingStore
                | Self::NimsforestNotReady
                | Self::NimsforestNoFailover
                | Self::NimsforestUnderReplicated
        )
    }

    /// Returns whether a warning with this reason only informs: the node does its work, and waiting would not end the
    /// warning. It is reported like any other, but blocks neither a command nor `/readyz`.
    ///
    /// A health check has only one main reason, so it must prefer every other problem to an advisory one.
    #[must_use]
    pub fn is_advisory(self) -> bool {
        matches!(
            self,
            // Consumers, restarts and new nodes are the ways to end an overload.
            Self::StoreFull
                | Self::NimsforestQueueFull
                | Self::DiskFullRepeatedly
                | Self::ServerSlow
                | Self::StoreSyncSlow
                | Self::EngineLogFlood
                // These last until the operator acts, which may itself take a command.
                | Self::StoreSyncUnsupported
                | Self::CertificateExpiring
                | Self::SuppliedCertificateExpiring
                | Self::SuppliedCertificateExpired
                | Self::AcmeCertificateMissing
                | Self::AcmeRenewalFailing
                | Self::AcmeCertificateExpired
                | Self::RegistryQuarantined
                | Self::PeersIgnored
                | Self::NimsforestNoKey
                | Self::NimsforestUntestedVersion
                | Self::NimsforestMayLoseEvents
                | Self::NimsforestEventsParked
                | Self::NimsforestStalled
                // Any sender can cause these, and their cure may take a command.
                | Self::NimsforestEventsUnwatched
                | Self::NimsforestWebhookUnfit
                | Self::NimsforestWebhooksRefused
                | Self::NimsforestWebhooksWaiting
                // Only a log line shows these, and a client or a sender can cause one.
                | Self::StoreErrorLogged
                | Self::NimsforestAiUnavailable
                | Self::NimsforestTelegramUnavailable
                | Self::NimsforestCannotWrite
                | Self::NimsforestUndecodableMessage
                // The agent recovers by itself, and only an upgrade ends a panic that recurs.
                | Self::AgentPanicked
                // The loss is in the past, and neither waiting nor a rollback would undo it.
                | Self::NimsforestWriteLost
        )
    }

    /// Returns whether this reason says that NimsForest's events wait or are parked. No command causes that, and only the
    /// node that counts the events knows when it has ended.
    #[must_use]
    pub fn holds_events_back(self) -> bool {
        matches!(
            self,
            Self::NimsforestAiUnavailable
                | Self::NimsforestTelegramUnavailable
                | Self::NimsforestCannotWrite
                | Self::NimsforestEventsParked
        )
    }

    /// Returns whether this reason can mean either that the agent has yet to create something, or that it failed to.
    #[must_use]
    pub fn may_await_setup(self) -> bool {
        matches!(
            self,
            Self::DataDir
                | Self::NodeInfoWrite
                | Self::EngineUser
                | Self::EngineMissing
                | Self::NoWitness
                | Self::NimsforestNoServer
                | Self::RegistryMissing
                | Self::FirewallBlockedByOther
        )
    }
}
