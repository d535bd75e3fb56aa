//! The prober: periodically probes the engine and the peers, and sends the results to the reconciler. It changes
//! nothing.

mod holdings;
mod pace;
mod stranger;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::registry::{Entry, Node};
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use crate::calm::at_rest;
use crate::child::ChildStatus;
use crate::cluster::machine::kept_duty;
use crate::cluster::view;
use crate::engine::probe::{Probe, Target};
use crate::forward::Trouble;
use crate::jetstream::client::Link;
use crate::jetstream::monitor::{Monitor, Route, Routez, dialable};
use crate::jetstream::signs::{Signs, Sound, greeting};
use crate::node::{EngineObservation, Observation, Peer, Seen, SysAt, View};
use crate::settings::{EngineKind, Settings};
use holdings::Holdings;
use pace::{Agenda, EAGER, eager_pause};

/// Timeout of a single request.
const DEADLINE: Duration = Duration::from_secs(2);
/// Minimum delay before a log line triggers a probe, so that an engine that logs constantly is not probed more often.
const TALKATIVE: Duration = Duration::from_secs(1);

/// Runs the probe loop until the reconciler closes its channels. `engine_pid` carries the engine's pid, `status` its
/// supervisor's status, and `observed` the observed state, which lists the peers.
pub async fn run(
    settings: Arc<Settings>,
    mut running: watch::Receiver<Option<u32>>,
    mut status: watch::Receiver<ChildStatus>,
    mut seen: watch::Receiver<Seen>,
    observations: mpsc::Sender<Observation>,
    trouble: Option<Trouble>,
) {
    let (mut probe, monitor) = match (Probe::new(DEADLINE), Monitor::new(DEADLINE)) {
        (Ok(probe), Ok(monitor)) => (probe, monitor),
        (Err(err), _) | (_, Err(err)) => {
            tracing::error!(%err, "failed to create the probe client; the engine will not be probed");
            return;
        }
    };
    let target = target(&settings);
    let (mut link, mut holdings) = (Link::default(), Holdings::default());
    let (mut eager, mut last) = (0, Agenda::default());
    // Peers that had a route at the previous probe.
    let mut routed: BTreeSet<String> = BTreeSet::new();
    loop {
        let begun = Instant::now();
        let pid = *running.borrow_and_update();
        status.mark_unchanged();
        let known = seen.borrow().clone();
        let targets = known.followed().others.clone();
        let sys = SysAt::of(&settings, &known);
        let said = known.lives.said().filter(|_| known.lives.pid() == pid);
        probe.looks_at(pid);
        let servers = async {
            let engine = if pid.is_some() { Some(probe.look(&target).await) } else { None };
            let view = view::look(&mut link, &monitor, engine.as_ref().zip(pid), sys, &targets).await;
            (engine, view)
        };
        let knocks = targets.iter().map(|peer| reach(peer, routed.contains(peer.id.as_str())));
        let api = said.and_then(|said| said.api);
        let application = async {
            match api {
                Some(at) => Some(monitor.health(at).await.map_err(|err| err.to_string())),
                None => None,
            }
        };
        let looks = async { tokio::join!(servers, join_all(knocks), application) };
        let ((engine, view), knocks, application) = tokio::select! {
            looked = looks => looked,
            // The engine process changed. The old one will not respond, so start again with the new one.
            Ok(()) = running.changed() => continue,
        };
        let routes = engine.as_ref().and_then(|engine| engine.routez.as_ref().ok());
        let peers = targets.into_iter().zip(knocks);
        let own = stranger::own_entry(&settings, &known);
        let own = own.as_ref();
        let peers = join_all(peers.map(|(peer, knock)| judge(peer, knock, routes, own)));
        let holdings = holdings.look(&monitor, target.monitor, pid, engine.as_ref());
        let witness = witness(&settings, &known, engine.as_ref(), &view);
        let (peers, witness, jetstream) = tokio::join!(peers, witness, holdings);
        routed = peers.iter().filter(|peer| peer.route).map(|peer| peer.node.clone()).collect();
        let shut = trouble.as_ref().and_then(|trouble| trouble.borrow().clone());
        let at = Instant::now();
        let observation = Observation { pid, engine, witness, peers, application, view, jetstream, shut, at };
        let works = !known.is_active(&settings)
            || known.lives.pid().is_some_and(|_| known.lives.lacks(begun).is_none());
        let well = observation.engine_is_well() && observation.jetstream_is_well() && works;
        let agenda = Agenda::of(&known);
        // Probe faster during transitions that finish within seconds, because something is waiting for them.
        let is_awaited = (observation.engine.is_some() && !well) || agenda.is_under_way(&observation);
        let is_well = well && !is_awaited && !observation.lacks_anything();
        if observations.send(observation).await.is_err() {
            return;
        }
        eager = if is_awaited && last == agenda { eager + 1 } else { 0 };
        last = agenda;
        // The interval is measured from start to start, so that a probe that waited for an unreachable peer does not
        // delay the next one.
        let usual = settings.poll_interval.saturating_sub(begun.elapsed());
        let rests = known.at_rest && is_well;
        let rest =
            if rests { at_rest(settings.poll_interval).saturating_sub(begun.elapsed()) } else { usual };
        let pause = if is_awaited { eager_pause(eager, begun.elapsed()).min(rest) } else { rest };
        tokio::select! {
            () = tokio::time::sleep(pause.max(EAGER.min(settings.poll_interval))) => {}
            changed = running.changed() => if changed.is_err() { return },
            () = news(&mut seen, |seen| Agenda::of(seen) != last || (rests && !seen.at_rest)) => {}
            // An unhealthy engine may log endlessly and is already probed often enough.
            () = line(&mut status), if is_well => {}
        }
    }
}

/// Waits until the observed state satisfies `predicate`.
async fn news(seen: &mut watch::Receiver<Seen>, new: impl FnMut(&Seen) -> bool) {
    // An error means that the sender is gone and the prober is about to stop.
    let _ = seen.wait_for(new).await;
}

/// Waits until the engine logs a line, as it does when a route closes or the leader changes.
async fn line(status: &mut watch::Receiver<ChildStatus>) {
    tokio::time::sleep(TALKATIVE).await;
    let _ = status.changed().await;
}

/// Probes the local witness. Its port is probed only if the meta group does not list it as current.
async fn witness(
    settings: &Settings,
    seen: &Seen,
    engine: Option<&EngineObservation>,
    view: &View,
) -> Option<(u32, Signs)> {
    let pid = seen.witness.pid?;
    let duty = kept_duty(seen.record()?, settings.node.as_str())?;
    let jetstream = match &view.group {
        Some(group) => Some(group.has_current(&duty.name)),
        // Without a meta leader, the witness counts as failing only if the engine's own JetStream is up.
        None => engine.and_then(|engine| engine.signs().jetstream).filter(|there| *there).map(|_| false),
    };
    let sound = match jetstream {
        Some(true) => Sound::Heard,
        _ => greeting(dialable(settings.witness_listen().client), DEADLINE).await,
    };
    Some((pid, Signs { sound, jetstream }))
}

fn target(settings: &Settings) -> Target {
    let client = match settings.engine.kind {
        EngineKind::NatsServer => Some(settings.listen.client),
        // NimsForest picks a random client port and reports it in `/varz`.
        EngineKind::Nimsforest => None,
    };
    Target { node: settings.node.clone(), monitor: settings.listen.monitor, client }
}

/// Checks that the peer's cluster port is reachable. If a route to the peer exists, reaching its monitoring port is
/// enough, because every connection to the cluster port leaves two lines in the peer's log.
async fn reach(target: &Node, routed: bool) -> Result<(), String> {
    if routed && knock(target.monitor(), DEADLINE / 2).await.is_ok() {
        return Ok(());
    }
    knock(target.routes(), DEADLINE).await
}

async fn knock(at: SocketAddr, deadline: Duration) -> Result<(), String> {
    let port = at.port();
    match tokio::time::timeout(deadline, TcpStream::connect(at)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(err)) => Err(format!("TCP {port}: {err}")),
        Err(_) => Err(format!("TCP {port}: connect timed out after {} s", deadline.as_secs())),
    }
}

async fn judge(
    target: Node,
    knock: Result<(), String>,
    routes: Option<&Routez>,
    own: Option<&Entry>,
) -> Peer {
    let (tcp, error) = (knock.is_ok(), knock.err());
    let routes = routes.filter(|_| tcp).map_or(&[][..], |routez| &routez.routes);
    let stands = routes.iter().find(|route| route.remote_name == target.id.as_str());
    let (route, rtt) = (stands.is_some(), stands.and_then(Route::round_trip));
    // Suspect a firewall only if the connection was not refused and the peer is not on loopback, because a firewall
    // drops packets silently.
    let silent = error.as_ref().is_some_and(|error| !error.contains("refused"));
    let sees = match own.filter(|_| silent && !target.address.ip().is_loopback()) {
        Some(own) => stranger::seen_as(target.agent(), own).await,
        None => None,
    };
    let error = match error {
        Some(error) if sees.is_some() => {
            Some(format!("{error}; the peer sees a source address that is not in this node's registry entry"))
        }
        None if !route => Some("the peer is reachable but has no route to this node".to_owned()),
        error => error,
    };
    Peer { node: target.id.into(), address: target.address.to_string(), tcp, route, rtt, error, sees }
}
