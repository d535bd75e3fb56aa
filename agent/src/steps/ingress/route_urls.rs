//! Tracks the route URLs that the running ingress server has loaded. Pure.
//!
//! Like an engine, the server keeps the URLs of its open routes through a rotation, because a reload closes a route
//! whose URL has changed ([`routes`]). Only its config file has the new ones.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::engine::nats_config::RenderedNatsConfig;
use crate::engine::routes;

/// The relation between a server's route URLs and its config file. It applies to one pid, because a new process starts
/// with the file.
#[derive(Default)]
pub(super) enum LoadedRouteUrls {
    #[default]
    SameAsFile,
    /// The process has loaded this configuration.
    Known(u32, RenderedNatsConfig),
    /// A previous agent started the process, and it may have URLs from before a rotation.
    Unknown(u32),
}

impl LoadedRouteUrls {
    /// Records that the config file of the process `pid` is being replaced without a reload. `file` is its previous
    /// content, or `None` if a previous agent wrote it.
    pub(super) fn record_skipped_reload(&mut self, pid: u32, file: Option<RenderedNatsConfig>) {
        if !matches!(self, Self::Known(process, _) | Self::Unknown(process) if *process == pid) {
            *self = file.map_or(Self::Unknown(pid), |file| Self::Known(pid, file));
        }
    }

    /// Returns the configuration that the process `pid` must reload, or `None` if it needs no reload.
    ///
    /// `file` is the current content of its config file, and `unsolicited` are the servers to which it has dialed no
    /// route.
    pub(super) fn config_to_reload(
        &self,
        pid: u32,
        file: &RenderedNatsConfig,
        desired: &RenderedNatsConfig,
        unsolicited: &BTreeSet<SocketAddr>,
    ) -> Option<RenderedNatsConfig> {
        let loaded = match self {
            Self::Unknown(process) if *process == pid && !unsolicited.is_empty() => {
                return Some(desired.clone());
            }
            Self::Known(process, loaded) if *process == pid => loaded,
            _ => file,
        };
        let in_use = routes::without_unused_urls(loaded, desired, unsolicited);
        routes::needs_reload(&in_use, desired, true)
            .then(|| routes::transitional_config(&in_use, desired, true))
    }
}
