//! The vigil over one process, and over a disk that goes on failing.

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

/// Over a process that began under the eyes of the agent, and has answered once.
fn watched(limit: Duration, at: Instant) -> Vigil {
    let mut vigil = Vigil::new(limit);
    vigil.of(Some(PID), false);
    vigil.look(PID, signs(Sound::Heard), at);
    vigil.room(Room::Enough, at);
    vigil
}

/// What is wrong after `looks` looks of this kind, one each `pause`.
fn after(vigil: &mut Vigil, from: Instant, looks: u32, pause: Duration, seen: Signs) -> Option<Illness> {
    for look in 1..=looks {
        vigil.look(PID, seen, from + pause * look);
    }
    vigil.ailment(from + pause * looks).map(|ailing| ailing.illness)
}

#[test]
fn one_that_lives_and_says_nothing_for_a_minute_is_silent() {
    let start = Instant::now();
    for sound in [Sound::Mute, Sound::Refused] {
        let mut vigil = watched(LIMIT, start);
        assert_eq!(after(&mut vigil, start, 12, secs(5), signs(sound)), None, "55 s");
        assert_eq!(after(&mut vigil, start + secs(60), 1, secs(5), signs(sound)), Some(Illness::Silent));
        // Another process has said nothing yet.
        vigil.of(Some(PID + 1), false);
        assert_eq!(vigil.ailment(start + secs(65)), None);
    }
    let mut never = watched(Duration::ZERO, start);
    assert_eq!(after(&mut never, start, 10_000, secs(5), signs(Sound::Mute)), None);
}

#[test]
fn nobody_is_silent_for_a_firewall_a_start_or_another_port() {
    let start = Instant::now();
    let mut vigil = watched(LIMIT, start);
    assert_eq!(after(&mut vigil, start, 10_000, secs(5), signs(Sound::Cut)), None);
    // It never answered: it starts, or listens elsewhere.
    for (sound, adopted, looks) in
        [(Sound::Refused, false, 10_000), (Sound::Refused, true, 10_000), (Sound::Mute, false, 100)]
    {
        let mut vigil = Vigil::new(LIMIT);
        vigil.of(Some(PID), adopted);
        vigil.room(Room::Enough, start);
        assert_eq!(after(&mut vigil, start, looks, secs(5), signs(sound)), None, "{sound:?}");
    }
    // It reads its store: its monitoring port answers, and JetStream is not there yet.
    let mut vigil = Vigil::new(LIMIT);
    vigil.of(Some(PID), false);
    vigil.room(Room::Enough, start);
    let reads = Signs { sound: Sound::Heard, jetstream: Some(false) };
    assert_eq!(after(&mut vigil, start, 10_000, secs(5), reads), None);
}

#[test]
fn a_store_that_failed_is_begun_anew_once_there_is_room() {
    let start = Instant::now();
    let mut vigil = Vigil::new(LIMIT);
    vigil.read(Some("of the process before"), start);
    vigil.of(Some(PID), false);
    vigil.look(PID, signs(Sound::Heard), start);
    vigil.room(Room::Enough, start);
    vigil.read(Some("of the process before"), start);
    assert_eq!(vigil.ailment(start + LIMIT), None);
    vigil.room(Room::Full, start);
    vigil.read(Some("no space left on device"), start);
    assert_eq!(vigil.ailment(start + LIMIT), None, "the disk is full still");
    vigil.room(Room::Little, start + LIMIT);
    assert_eq!(vigil.ailment(start + LIMIT * 2), None);
    vigil.room(Room::Enough, start + LIMIT * 2);
    assert_eq!(vigil.ailment(start + LIMIT * 2), None, "not at once");
    let ailing = vigil.ailment(start + LIMIT * 2 + CALM).unwrap();
    assert_eq!(ailing.illness, Illness::StoreFailed);
    assert_eq!(vigil.ailment(start + LIMIT * 3), Some(ailing), "and since the same moment");
}

#[test]
fn one_that_stays_deaf_to_its_leader_is_begun_anew_twice_and_no_more() {
    let mut now = Instant::now();
    let mut vigil = watched(LIMIT, now);
    let mut renewed = 0;
    for look in 0..200 {
        now += secs(5);
        let pid = PID + renewed;
        vigil.look(pid, signs(Sound::Heard), now);
        // Whoever does not hear for a moment is waited for.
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
fn one_that_becomes_deaf_when_it_is_young_is_waited_for_less_long() {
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
fn what_stood_in_the_log_before_the_agent_began_is_no_news() {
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
fn a_disk_that_is_ill_itself_is_not_begun_on_for_ever() {
    let start = Instant::now();
    let mut vigil = Vigil::new(LIMIT);
    vigil.room(Room::Enough, start);
    let mut replaced = 0;
    for life in 0..50 {
        let at = start + secs(3600) * life;
        vigil.of(Some(PID + life), false);
        vigil.read(Some(&format!("write error of life {life}")), at);
        replaced += u32::from(vigil.ailment(at + secs(3599)).is_some());
    }
    assert_eq!(replaced, RENEWALS);
}

#[test]
fn jetstream_that_was_there_and_is_gone_tells_of_the_disk_where_no_line_does() {
    let start = Instant::now();
    let gone = Signs { sound: Sound::Heard, jetstream: Some(false) };
    let mut vigil = watched(LIMIT, start);
    vigil.room(Room::Full, start);
    assert_eq!(after(&mut vigil, start, 60, secs(1), gone), None);
    assert!(vigil.is_stuck_on_full_disk());
    vigil.room(Room::Enough, start + secs(60));
    assert_eq!(vigil.ailment(start + secs(70)).unwrap().illness, Illness::JetStreamGone);
    // Nobody saw it full: then it takes long.
    let mut vigil = watched(LIMIT, start);
    assert_eq!(after(&mut vigil, start, 60, secs(5), gone), None);
    assert_eq!(after(&mut vigil, start + secs(300), 2, secs(5), gone), Some(Illness::JetStreamGone));
}

/// A look, and how long it came after the one before it.
fn looks() -> impl Strategy<Value = Vec<(Sound, u64)>> {
    let sound = prop_oneof![
        1 => Just(Sound::Heard),
        4 => Just(Sound::Refused),
        4 => Just(Sound::Cut),
        20 => Just(Sound::Mute),
    ];
    // A machine may sleep for days.
    let gap = prop_oneof![20 => 0u64..12, 1 => 0u64..1_000_000];
    proptest::collection::vec((sound, gap), 1..80)
}

proptest! {
    /// Whatever the clock does: silent is only who has answered none of many looks, whose gaps make up the limit though
    /// each counts for no more than a look may last.
    #[test]
    fn a_machine_that_slept_makes_nobody_silent(looks in looks()) {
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

    /// A disk that fails again as soon as a server writes costs few restarts, not one a minute.
    #[test]
    fn a_disk_that_goes_on_failing_costs_few_restarts(pause in 1u64..30) {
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
