//! The random sweep: rounds of one command and one fault, on a local forest with traffic.
//!
//! A round's seed decides its command, its fault, the node and the moment that the fault strikes, and the seed of the
//! next round. It cannot decide the servers' elections, so a race may need several attempts to recur.

mod fault;
mod recovery;
mod steps;

use std::panic::catch_unwind;
use std::time::{Duration, Instant};

use forest_tests::application_probe::REPLICATED_STREAM;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::wait_for_output;
use forest_tests::command::RunningCommand;
use forest_tests::nats;
use forest_tests::wait::{sleep_poll_interval, wait_until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use self::fault::{FaultKind, InjectedFault};
use self::steps::{STEPS, SweepStep};
use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyHosts};
use super::setups;
use crate::common::cli_host::LocalForestCliFixture;

// xtask leaves this test out of the slow tier, and runs it for `make sweep`.
journey_test!(Slow, random_rounds, {
    let number = |name: &str| std::env::var(name).map_or(0, |value| value.parse::<u64>().expect(name));
    let first =
        Round { plants_loss: number("FOREST_SWEEP_LOSS") == 1, ..Round::draw(number("FOREST_SWEEP_SEED")) };

    let mut cli = LocalForestCliFixture::new();
    if number("FOREST_SWEEP_OLDEST") == 1 {
        cli.engine = nats::oldest_supported();
    }
    let forest = JourneyForest::on(JourneyHosts::Local(cli));
    sweep(forest, first, Duration::from_mins(number("FOREST_SWEEP_MINUTES")));
});

journey_test!(Slow, planted_loss_fails_the_sweep, {
    let round = Round { step: &STEPS[0], fault: FaultKind::KilledAgent, plants_loss: true, ..Round::draw(0) };

    let result = catch_unwind(|| setups::local(&|forest| sweep(forest, round, Duration::ZERO)));

    let message = result.expect_err("the sweep should fail").downcast::<String>().unwrap();
    assert!(message.contains("failed to read the acknowledged message 1:"), "{message}");
});

journey_test!(Slow, shrink_stops_waiting_for_a_missing_share, {
    let round = Round {
        step: &STEPS[3],
        target: 0,
        fault: FaultKind::MissingShare,
        moment: FaultMoment::OnceWritten("forests/grove/grove-node-1/state/leave.json"),
        ..Round::draw(0)
    };

    setups::local(&|forest| sweep(forest, round, Duration::ZERO));
});

journey_test!(Slow, full_store_is_cured_although_a_node_is_lost, {
    let round = Round {
        step: &STEPS[15],
        fault: FaultKind::LostNode,
        moment: FaultMoment::After(Duration::ZERO),
        ..Round::draw(0)
    };

    setups::local(&|forest| sweep(forest, round, Duration::ZERO));
});

/// When the fault of a round strikes.
#[derive(Clone, Copy)]
enum FaultMoment {
    /// This long after the command's start, or when the command ends if that is earlier.
    After(Duration),
    /// As soon as this file exists in the forest's share.
    OnceWritten(&'static str),
}

/// The random choices of one round.
#[derive(Clone, Copy)]
struct Round {
    seed: u64,
    next_seed: u64,
    step: &'static SweepStep,
    /// The position of the node that the command names, if it names one.
    target: usize,
    fault: FaultKind,
    /// The position of the node that the fault strikes, modulo the number of nodes at that moment.
    victim: usize,
    moment: FaultMoment,
    /// Whether a message is deleted behind the probe's back, to show that the sweep notices a loss.
    plants_loss: bool,
}

impl Round {
    fn draw(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let step = STEPS.choose(&mut random).unwrap();
        let mut faults = FaultKind::ALL.to_vec();
        faults.retain(|fault| *fault != FaultKind::LostNode || step.survives_a_lost_node);
        Self {
            seed,
            next_seed: random.random::<u32>().into(),
            step,
            target: random.random_range(0..step.nodes),
            fault: *faults.choose(&mut random).unwrap(),
            victim: random.random::<u16>().into(),
            moment: FaultMoment::After(step.duration.mul_f64(random.random())),
            plants_loss: false,
        }
    }

    fn run(&self, journey: &mut Journey) {
        resize(journey, self.step.nodes);
        let Journey { forest, probe, .. } = &mut *journey;
        let line = (self.step.prepare)(forest, &forest.nodes()[self.target].id, self.seed);
        let client = BlockingJetStreamTestClient::connect(&forest.local().addresses("grove", 4222));
        if self.plants_loss {
            client.request(&format!("STREAM.MSG.DELETE.{REPLICATED_STREAM}"), &json!({"seq": 1}));
        }

        let fault = probe.with_traffic(&client, || {
            log(&format!("morpheus {line}"));
            let mut command = RunningCommand::new(&mut forest.command(&line));
            let started_at = Instant::now();
            match self.moment {
                FaultMoment::After(delay) => {
                    while started_at.elapsed() < delay && command.try_wait().is_none() {
                        sleep_poll_interval();
                    }
                }
                FaultMoment::OnceWritten(file) => {
                    wait_until(&format!("{file} exists"), || forest.share_dir().join(file).metadata().ok());
                }
            }
            let fault = InjectedFault::inject(self.fault, self.victim, forest, &mut command);
            log(&format!("{fault:?} after {:.1?}", started_at.elapsed()));
            check_result(&wait_for_output(command));
            fault
        });

        recovery::recover(journey, &client, fault);
    }
}

/// Prints how to repeat the round with this seed, if a panic drops it.
struct RepeatHint(u64);

impl Drop for RepeatHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let server = std::env::var("FOREST_SWEEP_OLDEST")
                .map(|value| format!(" FOREST_SWEEP_OLDEST={value}"))
                .unwrap_or_default();
            println!(
                "To repeat the failed round on a new forest, run `make sweep SEED={} MINUTES=0{server}`.",
                self.0
            );
        }
    }
}

/// Plants `forest` and runs `round`. Further rounds start until `duration` has passed.
fn sweep(forest: JourneyForest, mut round: Round, duration: Duration) {
    // The hint is dropped last, so that it follows the agents' logs.
    let mut hint = RepeatHint(round.seed);
    let mut journey = Journey::plant(forest, 3);
    journey.probe.add_single_interest_stream(&journey.forest.connect());
    journey.assert_agreement();
    let started_at = Instant::now();
    for number in 1.. {
        hint.0 = round.seed;
        println!("round {number}, seed {}", hint.0);
        round.run(&mut journey);
        if started_at.elapsed() >= duration {
            return println!("The sweep has passed after round {number}.");
        }
        round = Round::draw(round.next_seed);
    }
}

/// Brings the forest to `count` nodes without a fault, so that a round does not depend on the earlier ones.
fn resize(journey: &mut Journey, count: usize) {
    let nodes = journey.forest.nodes();
    if nodes.len() < count {
        journey.forest.run_ok(&format!("grow grove --nodes {} --timeout 5m", count - nodes.len()));
    }
    for node in nodes.iter().skip(count) {
        journey.forest.run_ok(&format!("shrink grove {} --accept-address-change", node.id));
    }
    let needs_replicas =
        count >= 3 && journey.forest.stream_info(REPLICATED_STREAM)["config"]["num_replicas"] != 3;
    if needs_replicas {
        journey.replicate_probe();
    }
    if needs_replicas || nodes.len() != count {
        journey.assert_agreement();
    }
}

fn log(text: &str) {
    println!("{} {text}", jiff::Timestamp::now());
}

/// Logs the result of a command. It may fail because of the fault, but it must be valid and must not crash.
fn check_result(output: &CapturedCommandOutput) {
    // A killed command prints nothing.
    let result: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    log(&format!("exit code {:?}, error {}", output.code, result["error"]));
    assert!(matches!(output.code, None | Some(0 | 1 | 3 | 4)), "{output:?}");
}
