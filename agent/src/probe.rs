//! The prober: asks the engine and knocks at the peers, again and again, and tells the driver. It changes nothing.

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

/// How long one question may take.
const DEADLINE: Duration = Duration::from_secs(2);
/// An engine that writes all the time is not looked at more often for that.
const TALKATIVE: Duration = Duration::from_secs(1);

/// Runs until nobody listens any more. `running` is the engine's pid, `status` what its supervisor knows, `seen` who the
/// peers are.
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
            tracing::error!("the engine cannot be asked anything: {err}");
            return;
        }
    };
    let target = target(&settings);
    let (mut link, mut holdings) = (Link::default(), Holdings::default());
    let (mut eager, mut last) = (0, Agenda::default());
    // Those to whom a route stood at the last look.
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
            // One that has ended answers nothing more, and the next one is waited for.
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
        // What comes about by itself within seconds is waited for by somebody.
        let is_awaited = (observation.engine.is_some() && !well) || agenda.is_under_way(&observation);
        let is_well = well && !is_awaited && !observation.lacks_anything();
        if observations.send(observation).await.is_err() {
            return;
        }
        eager = if is_awaited && last == agenda { eager + 1 } else { 0 };
        last = agenda;
        // Looks begin at this interval: one that waited for somebody who is away must not put off the next.
        let usual = settings.poll_interval.saturating_sub(begun.elapsed());
        let rests = known.at_rest && is_well;
        let rest =
            if rests { at_rest(settings.poll_interval).saturating_sub(begun.elapsed()) } else { usual };
        let pause = if is_awaited { eager_pause(eager, begun.elapsed()).min(rest) } else { rest };
        tokio::select! {
            () = tokio::time::sleep(pause.max(EAGER.min(settings.poll_interval))) => {}
            changed = running.changed() => if changed.is_err() { return },
            () = news(&mut seen, |seen| Agenda::of(seen) != last || (rests && !seen.at_rest)) => {}
            // What is ill may write lines without end, and is looked at often enough.
            () = line(&mut status), if is_well => {}
        }
    }
}

/// Ends when what the driver knows is `new`.
async fn news(seen: &mut watch::Receiver<Seen>, new: impl FnMut(&Seen) -> bool) {
    // Where nobody tells any more, this is about to end.
    let _ = seen.wait_for(new).await;
}

/// Ends when the engine has written a line, as it does when a route ends or another leads.
async fn line(status: &mut watch::Receiver<ChildStatus>) {
    tokio::time::sleep(TALKATIVE).await;
    let _ = status.changed().await;
}

/// The witness here. Its port is asked only where the group does not count on it.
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
        // Without a leader it does what it is for only if the engine is what is missing.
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
        // Its client port is random; /varz tells it.
        EngineKind::Nimsforest => None,
    };
    Target { node: settings.node.clone(), monitor: settings.listen.monitor, client }
}

/// Does the peer's cluster port answer? `Err` says what came instead. Where a route stands it is enough that the
/// same server's monitoring port answers: every knock at the cluster port leaves two lines in the peer's log.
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
        Err(_) => Err(format!("TCP {port}: no answer within {} s", deadline.as_secs())),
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
    // Nobody's firewall stands within a machine, and one that drops says nothing.
    let silent = error.as_ref().is_some_and(|error| !error.contains("refused"));
    let sees = match own.filter(|_| silent && !target.address.ip().is_loopback()) {
        Some(own) => stranger::seen_as(target.agent(), own).await,
        None => None,
    };
    let error = match error {
        Some(error) if sees.is_some() => {
            Some(format!("{error}; it sees this node come from an address that its entry does not name"))
        }
        None if !route => Some("it answers, and no route to it stands".to_owned()),
        error => error,
    };
    Peer { node: target.id.into(), address: target.address.to_string(), tcp, route, rtt, error, sees }
}
