//! Watchdog tests, for a single process and for a disk that keeps failing.

use proptest::prelude::*;

use super::*;

const LIMIT: Duration = Duration::from_secs(60);
const PID: u32 = 7;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn signs(sound: Sound) -> Signs {
    Signs { sound, jetstream: (sound == Sound::Heard).then_some(true) }
}

/// Returns a watchdog for a process that this agent started and that has responded once.
fn watched(limit: Duration, at: Instant) -> Vigil {
    let mut vigil = Vigil::new(limit);
    vigil.of(Some(PID), false);
    vigil.look(PID, signs(Sound::Heard), at);
    vigil.room(Room::Enough, at);
    vigil
}

/// Records a series of probes with the same `result`, `interval` apart, and returns the kind of hang detected.
fn after(vigil: &mut Vigil, from: Instant, looks: u32, pause: Duration, seen: Signs) -> Option<Illness> {
    for look in 1..=looks {
        vigil.look(PID, seen, from + pause * look);
    }
    vigil.ailment(from + pause * looks).map(|ailing| ailing.illness)
}

#[test]
fn process_is_hung_after_a_minute_without_a_response() {
    let start = Instant::now();
    for sound in [Sound::Mute, Sound::Refused] {
        let mut vigil = watched(LIMIT, start);
        assert_eq!(after(&mut vigil, start, 12, secs(5), signs(sound)), None, "55 s");
        assert_eq!(after(&mut vigil, start + secs(60), 1, secs(5), signs(sound)), Some(Illness::Silent));
        // A new process starts with no failed probes.
        vigil.of(Some(PID + 1), false);
        assert_eq!(vigil.ailment(start + secs(65)), None);
    }
    let mut never = watched(Duration::ZERO, start);
    assert_eq!(after(&mut never, start, 10_000, secs(5), signs(Sound::Mute)), None);
}

#[test]
fn firewall_slow_start_or_wrong_port_is_not_a_hang() {
    let start = Instant::now();
    let mut vigil = watched(LIMIT, start);
    assert_eq!(after(&mut vigil, start, 10_000, secs(5), signs(Sound::Cut)), None);
    // The process has never responded, so it is starting or listens on another port.
    for (sound, adopted, looks) in
        [(Sound::Refused, false, 10_000), (Sound::Refused, true, 10_000), (Sound::Mute, false, 100)]
    {
        let mut vigil = Vigil::new(LIMIT);
        vigil.of(Some(PID), adopted);
        vigil.room(Room::Enough, start);
        assert_eq!(after(&mut vigil, start, looks, secs(5), signs(sound)), None, "{sound:?}");
    }
    // The server is loading its store. The monitoring port responds, but JetStream is not available yet.
    let mut vigil = Vigil::new(LIMIT);
    vigil.of(Some(PID), false);
    vigil.room(Room::Enough, start);
    let reads = Signs { sound: Sound::Heard, jetstream: Some(false) };
    assert_eq!(after(&mut vigil, start, 10_000, secs(5), reads), None);
}

#[test]
fn store_failure_triggers_a_restart_once_the_disk_has_space() {
    let start = Instant::now();
    let mut vigil = Vigil::new(LIMIT);
    vigil.read(Some("error from the previous process"), start);
    vigil.of(Some(PID), false);
    vigil.look(PID, signs(Sound::Heard), start);
    vigil.room(Room::Enough, start);
    vigil.read(Some("error from the previous process"), start);
    assert_eq!(vigil.ailment(start + LIMIT), None);
    vigil.room(Room::Full, start);
    vigil.read(Some("no space left on device"), start);
    assert_eq!(vigil.ailment(start + LIMIT), None, "the disk is still full");
    vigil.room(Room::Little, start + LIMIT);
    assert_eq!(vigil.ailment(start + LIMIT * 2), None);
    vigil.room(Room::Enough, start + LIMIT * 2);
    assert_eq!(vigil.ailment(start + LIMIT * 2), None, "the restart delay has not elapsed");
    let ailing = vigil.ailment(start + LIMIT * 2 + CALM).unwrap();
    assert_eq!(ailing.illness, Illness::StoreFailed);
    assert_eq!(vigil.ailment(start + LIMIT * 3), Some(ailing), "the start time of the hang is stable");
}

#[test]
fn server_that_cannot_reach_its_leader_is_restarted_at_most_twice() {
    let mut now = Instant::now();
    let mut vigil = watched(LIMIT, now);
    let mut renewed = 0;
    for look in 0..200 {
        now += secs(5);
        let pid = PID + renewed;
        vigil.look(pid, signs(Sound::Heard), now);
        // A brief failure is tolerated.
        vigil.hears(pid, look < 20 && look % 4 == 0, now);
        if let Some(ailing) = vigil.ailment(now) {
            assert!(look >= 28 && ailing.illness == Illness::Deaf, "{look}: {ailing:?}");
            renewed += 1;
            vigil.of(Some(PID + renewed), false);
        }
    }
    assert_eq!(renewed, 2);
}

#[test]
fn unreachable_leader_timeout_is_shorter_for_a_newly_started_server() {
    let found = |from: u64| {
        let begun = Instant::now();
        let mut vigil = watched(LIMIT, begun);
        let mut ails = |second: u64| {
            let now = begun + secs(second);
            vigil.look(PID, signs(Sound::Heard), now);
            vigil.hears(PID, second < from, now);
            vigil.ailment(now).is_some()
        };
        (0..200).find(|second| ails(*second))
    };
    assert_eq!((found(0), found(40), found(100)), (Some(25), Some(65), Some(160)));
}

#[test]
fn log_errors_from_before_the_agent_started_are_ignored() {
    let start = Instant::now();
    let mut vigil = Vigil::new(LIMIT);
    vigil.of(Some(PID), true);
    vigil.read(Some("no space left on device, last week"), start);
    vigil.look(PID, signs(Sound::Heard), start);
    vigil.room(Room::Enough, start);
    assert_eq!(vigil.ailment(start + LIMIT), None);
    vigil.read(Some("no space left on device, today"), start + LIMIT);
    assert_eq!(vigil.ailment(start + LIMIT * 2).unwrap().illness, Illness::StoreFailed);
}

#[test]
fn faulty_disk_causes_a_limited_number_of_restarts() {
    let start = Instant::now();
    let mut vigil = Vigil::new(LIMIT);
    vigil.room(Room::Enough, start);
    let mut replaced = 0;
    for life in 0..50 {
        let at = start + secs(3600) * life;
        vigil.of(Some(PID + life), false);
        vigil.read(Some(&format!("write error in run {life}")), at);
        replaced += u32::from(vigil.ailment(at + secs(3599)).is_some());
    }
    assert_eq!(replaced, RENEWALS);
}

#[test]
fn lost_jetstream_is_detected_without_a_log_line() {
    let start = Instant::now();
    let gone = Signs { sound: Sound::Heard, jetstream: Some(false) };
    let mut vigil = watched(LIMIT, start);
    vigil.room(Room::Full, start);
    assert_eq!(after(&mut vigil, start, 60, secs(1), gone), None);
    assert!(vigil.is_stuck_on_full_disk());
    vigil.room(Room::Enough, start + secs(60));
    assert_eq!(vigil.ailment(start + secs(70)).unwrap().illness, Illness::JetStreamGone);
    // If the disk was never seen full, the long timeout applies.
    let mut vigil = watched(LIMIT, start);
    assert_eq!(after(&mut vigil, start, 60, secs(5), gone), None);
    assert_eq!(after(&mut vigil, start + secs(300), 2, secs(5), gone), Some(Illness::JetStreamGone));
}

/// Generates probe results, each with the seconds since the previous probe.
fn looks() -> impl Strategy<Value = Vec<(Sound, u64)>> {
    let sound = prop_oneof![
        1 => Just(Sound::Heard),
        4 => Just(Sound::Refused),
        4 => Just(Sound::Cut),
        20 => Just(Sound::Mute),
    ];
    // A host may be suspended for days.
    let gap = prop_oneof![20 => 0u64..12, 1 => 0u64..1_000_000];
    proptest::collection::vec((sound, gap), 1..80)
}

proptest! {
    /// However the clock jumps, a process is hung only after at least five consecutive failed probes whose gaps add up
    /// to the limit. Each gap counts for at most the maximum duration of a probe.
    #[test]
    fn suspended_host_does_not_trigger_the_watchdog(looks in looks()) {
        let (mut at, limit) = (Instant::now(), secs(60));
        let mut vigil = watched(limit, at);
        let mut silent: Vec<u64> = Vec::new();
        for (sound, gap) in looks {
            at += secs(gap);
            vigil.look(PID, signs(sound), at);
            if sound == Sound::Heard { silent.clear() } else { silent.push(gap) }
            let lasted: u64 = silent.iter().skip(1).map(|gap| (*gap).min(LONGEST_LOOK.as_secs())).sum();
            let found = vigil.ailment(at).is_some_and(|ailing| ailing.illness == Illness::Silent);
            prop_assert!(!found || (silent.len() >= 5 && lasted >= 60), "{silent:?}");
        }
    }

    /// A disk that fails again on every write causes a few dozen restarts a day at most, not one a minute.
    #[test]
    fn restarts_back_off_while_the_disk_keeps_failing(pause in 1u64..30) {
        let start = Instant::now();
        let mut vigil = Vigil::new(LIMIT);
        let (mut pid, mut restarts) = (PID, 0);
        vigil.of(Some(pid), false);
        vigil.room(Room::Full, start);
        for second in (0..86_400).step_by(usize::try_from(pause).unwrap()) {
            let at = start + secs(second);
            vigil.room(Room::Enough, at);
            vigil.read(Some(&format!("{second} no space left on device")), at);
            if vigil.ailment(at).is_some() {
                vigil.of(None, false);
                pid += 1;
                restarts += 1;
                vigil.of(Some(pid), false);
                vigil.room(Room::Full, at);
            }
        }
        prop_assert!((10..40).contains(&restarts), "{restarts}");
    }
}
