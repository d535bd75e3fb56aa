//! Detects other live agents that use this node's id or address, by probing the addresses in their entries.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Instant;

use forest_core::reason::Reason;
use forest_core::registry::{self, Entry, Probes};
use futures::StreamExt;

use super::Registrar;
use super::overruled::Overruled;
use crate::fault::Fault;
use crate::health::client::{self, Identity};
use crate::instance;
use crate::node::{Place, Seen};
use crate::share::ShareDir;

/// Maximum number of concurrent probes.
const ASKED_AT_ONCE: usize = 16;

impl Registrar {
    pub(super) fn overruled(&self) -> std::sync::MutexGuard<'_, Overruled> {
        self.overruled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records this machine's address in the entry that a live clone of this machine holds, so that the clone detects
    /// the conflict.
    pub(super) async fn tell_of_copy(&self, dir: &ShareDir, place: &Place) -> Result<(), Fault> {
        let claim = self.claim(place, Probes::default());
        self.change(dir, move |registry| registry::tell_of_copy(registry, &claim)).await.map(drop)
    }

    /// Returns an `id_conflict` fault if another live machine holds this node's entry. No server may run here then,
    /// because two servers with one name would act as one meta group member.
    ///
    /// An engine that was running before the entry was taken over is left alone.
    pub async fn displaced(&self, seen: &Seen) -> Option<Fault> {
        let (registry, place) = (&seen.registry.as_ref()?.registry, seen.place()?);
        let entries = registry.entries(&self.settings.forest);
        let mine = entries.iter().find(|entry| entry.id == self.settings.node.as_str())?;
        let elsewhere = mine.address().is_some_and(|address| address != place.address);
        if !elsewhere || (seen.engine.pid.is_some() && self.stood.load(Ordering::Relaxed)) {
            return None;
        }
        let planned = self.plan(registry, &place).await;
        planned.err().filter(|fault| fault.reason == Reason::IdConflict)
    }

    /// Probes each entry's address to find out whether the agent that wrote it is alive.
    pub(super) async fn ask(&self, entries: Vec<Entry>, probes: &mut Probes) {
        let asked = entries.into_iter().map(|entry| async move {
            let answered = self.lives(&entry).await;
            (entry, answered)
        });
        let mut answers = futures::stream::iter(asked).buffer_unordered(ASKED_AT_ONCE);
        while let Some((entry, answered)) = answers.next().await {
            probes.note(&entry, answered);
        }
    }

    /// Returns whether the entry's node is alive. A response from a different node, or from this agent itself, does not
    /// count.
    async fn lives(&self, entry: &Entry) -> bool {
        if self.answers(entry).await {
            self.overruled().heard(&entry.ip);
            return true;
        }
        entry.id == self.settings.node.as_str() && self.overruled().insists(&entry.ip, Instant::now())
    }

    async fn answers(&self, entry: &Entry) -> bool {
        let Some(address) = entry.address() else {
            return false;
        };
        let at = (address.ip(), entry.health_port()).into();
        match client::identity(at).await {
            Ok(found) => {
                let same = found.node_id == entry.id && found.forest_id == self.settings.forest.as_str();
                same && !self.is_here(&found).await
            }
            Err(_) => false,
        }
    }

    /// Returns whether `identity` is this machine's agent and not a clone. A command finds out by asking the local agent
    /// for its identity.
    async fn is_here(&self, found: &Identity) -> bool {
        if found.instance != *self.instance {
            return false;
        }
        if found.process == instance::of_process() {
            return true;
        }
        let here = client::identity(client::local(self.settings.listen.health)).await;
        here.is_ok_and(|here| here == *found)
    }
}
