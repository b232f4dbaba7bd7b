//! Tests when an agent that is not a member accepts a configuration from which a host has been removed.
//!
//! A cold start waits only for the configured hosts, so removing a host that still runs would start its
//! workloads a second time (SAFE-1). The engine under test runs on host a, and the test plays the other
//! hosts.

use palisade_core::persisted::StateFileContent;
use palisade_proto::Time;
use palisade_proto::message::MemberPresence;

use crate::common::{Bench, START_MS, config_text, joining_heartbeat, parse_cluster, peers};

/// Returns a host that has booted, and waits in a cold start together with b. Host c is silent.
fn waiting_for_c(extra_config: &str) -> Bench {
    let cluster = parse_cluster(&config_text(3, extra_config, &[0]));
    let mut bench = Bench::start(cluster, StateFileContent::Absent, START_MS);
    bench.advance(400);
    bench.receive(joining_heartbeat(&bench, peers()[0], None));
    bench
}

fn reload_without_c(bench: &mut Bench, extra_config: &str) -> Result<(), String> {
    bench.engine.handle_reload(parse_cluster(&config_text(2, extra_config, &[0])), Time(bench.now))
}

#[test]
fn safe_1_a_silent_host_cannot_be_removed_during_a_cold_start() {
    let rejection = reload_without_c(&mut waiting_for_c(""), "").unwrap_err();
    assert!(rejection.contains("palisade confirm c"), "{rejection}");
}

#[test]
fn a_host_can_be_removed_while_it_announces_that_it_is_not_a_member() {
    for (presence, is_accepted) in
        [(MemberPresence::Joining, true), (MemberPresence::Left, true), (MemberPresence::Admitted, false)]
    {
        let mut bench = waiting_for_c("");
        let c = peers()[1];
        let mut heartbeat = joining_heartbeat(&bench, c, None);
        heartbeat.presence = presence;
        if presence == MemberPresence::Admitted {
            heartbeat.electorate = [c].into_iter().collect();
        }
        bench.receive(heartbeat);
        assert_eq!(reload_without_c(&mut bench, "").is_ok(), is_accepted, "{presence:?}");
    }
}

/// Host a may be in maintenance, and be the first host that a push reloads.
#[test]
fn a_host_can_be_removed_if_the_running_cluster_does_not_count_it() {
    let [b, c] = peers();
    for (voters, is_accepted) in [(vec![b], true), (vec![b, c], false)] {
        let mut bench = waiting_for_c("");
        bench.advance(50);
        let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b]);
        heartbeat.electorate = voters.into_iter().collect();
        bench.receive(heartbeat);
        assert_eq!(reload_without_c(&mut bench, "").is_ok(), is_accepted);
    }
}

/// Host a was off while the others removed c.
#[test]
fn a_removal_that_a_peer_has_accepted_is_accepted() {
    let mut bench = waiting_for_c("");
    bench.advance(50);
    let mut heartbeat = joining_heartbeat(&bench, peers()[0], None);
    let file = parse_cluster(&config_text(2, "", &[0]));
    heartbeat.config_digest = file.digest();
    bench.receive(heartbeat.clone());
    assert!(!bench.engine.has_missed_host_removal(&file), "b may still revert its edit");

    bench.advance(50);
    heartbeat.seq = bench.peer_seq();
    heartbeat.presence = MemberPresence::Admitted;
    bench.receive(heartbeat);
    assert!(bench.engine.has_missed_host_removal(&file));
    assert_eq!(reload_without_c(&mut bench, ""), Ok(()));
}

#[test]
fn a_removal_is_accepted_with_a_higher_revision_or_in_shadow_mode() {
    let revised = config_text(2, "", &[0]).replacen("[cluster]\n", "[cluster]\nrevision = 1\n", 1);
    let mut bench = waiting_for_c("");
    assert_eq!(bench.engine.handle_reload(parse_cluster(&revised), Time(bench.now)), Ok(()));

    let shadow = "[fencing]\nmode = \"shadow\"\n";
    assert_eq!(reload_without_c(&mut waiting_for_c(shadow), shadow), Ok(()));
}
