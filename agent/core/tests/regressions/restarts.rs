//! A restart of an agent or a host loses nothing that a fence or a quorum needs (PROTOCOL, counterexamples 72 and 74).

use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::{Duration, Heartbeat, Time};

use crate::common::{BEGIN, Bench, WATCHDOG, life};
use crate::orders_under_way::live;

fn restarted(bench: &Bench) -> Bench {
    Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 50,
    )
}

/// The BMC of c is lost with it.
#[test]
pub(crate) fn ce72_the_wait_for_a_watchdog_begins_anew_and_ends() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, WATCHDOG, &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |word| word.watchdog_bound = Duration::secs(32));
    bench.live(15_000, &[b]);
    let mut bench = restarted(&bench);
    bench.live(32_000, &[b]);
    assert!(!bench.is_dead(c));
    bench.live(3_000, &[b]);
    assert!(bench.is_dead(c));
}

#[test]
pub(crate) fn ce72_a_fence_from_before_the_boot_keeps_its_age() {
    let (b, c, old) = (life(1, 1), life(2, 1), life(2, 7));
    // The boot clock stands at 1000 s.
    let mut bench = Bench::new(3, "[fencing]\nbudget_window = \"1h\"\n", &[b, c, old]);
    let tells = |word: &mut Heartbeat| {
        (word.dead, word.fenced) = ([old].into_iter().collect(), [old].into_iter().collect());
        word.fenced_secs_ago = [3_590].into_iter().collect();
    };
    live(&mut bench, 500, &[b], DeviceReading::On, tells);
    let mut bench = restarted(&bench);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    live(&mut bench, 5_000, &[b], DeviceReading::On, |_| ());
    assert!(bench.offs().is_empty());
    live(&mut bench, 5_000, &[b], DeviceReading::On, |_| ());
    assert!(bench.offs() == [2] && bench.now < BEGIN + 15_000);
}

/// Host c notices the crash of b first, so the view of a is {a, b} for a moment. A vote for b would then block a's own for a whole lease.
#[test]
fn ce74_a_crashed_host_gets_no_late_vote() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(500, &[b, c]);
    bench.live_in_view(850, &[c], &[b, c]);
    bench.live(50, &[c]);
    assert!(bench.engine.view().contains(&b) && !bench.engine.view().contains(&c));
    assert_eq!(bench.lease_of(b), None);
    bench.live(300, &[c]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
}
