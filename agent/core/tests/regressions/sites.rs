//! Tests those rules for clusters at two sites that the simulation rarely or never exercises.
//!
//! There are three locations: the two sites, and the witness, a tie-breaker at a third site. A quorum needs
//! two of them. A prefix such as `rule_3` gives the number of the rule in the section "Sites" of
//! `witness/proto/PROTOCOL.md`.

use palisade_config::Cluster;
use palisade_core::record::AlarmCode;
use palisade_core::status::SiteState;
use palisade_proto::Time;

use crate::common::{Bench, HOST_A, HOST_C, peers};
use crate::world::{World, world_config};

const WITNESS: &str = "[witness]\nbroker = \"mqtt://10.0.2.1\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";

/// Returns a configuration with hosts a and b at the site north, and c and d at the site south.
pub(crate) fn two_sites() -> String {
    let mut text = world_config(4, 1);
    for (host, site) in [("a", "north"), ("b", "north"), ("c", "south"), ("d", "south")] {
        text =
            text.replace(&format!("name = \"{host}\"\n"), &format!("name = \"{host}\"\nsite = \"{site}\"\n"));
    }
    text + WITNESS + "[fencing]\npower_from = \"site\"\n"
}

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, "test").unwrap_or_else(|error| panic!("{error}"))
}

/// Returns a configuration with hosts a and b at the site north, and c at the site south. The witness never
/// answers, so a quorum needs all three hosts.
fn uneven_sites() -> String {
    world_config(3, 1)
        .replace("name = \"a\"\n", "name = \"a\"\nsite = \"north\"\n")
        .replace("name = \"b\"\n", "name = \"b\"\nsite = \"north\"\n")
        .replace("name = \"c\"\n", "name = \"c\"\nsite = \"south\"\n")
        + WITNESS
}

/// A reload removes the sites from the configuration. Without sites, a and b form a quorum, and with sites, c
/// and the witness do. The old site layout must therefore apply until all members have reloaded.
#[test]
pub(crate) fn rule_3_the_old_site_layout_applies_until_all_members_have_reloaded() {
    for (reloaded, is_quorate) in [(&[0, 1][..], false), (&[0, 1, 2], true)] {
        let mut world = World::new(&uneven_sites(), 3);
        world.run_until(20_000, "all quorate", World::all_quorate);
        world.reload(&(world_config(3, 1) + WITNESS), reloaded);
        // The old layout must survive restarts of the agent. The test restarts it twice, because only the
        // second process starts from a saved state that already contains the new layout.
        for _ in 0..2 {
            world.restart_agent(HOST_A);
            world.run_until(3_000, "all quorate", World::all_quorate);
            world.run(2_000);
        }
        world.panic(HOST_C);
        world.run(2_500);
        assert_eq!(world.status(HOST_A).quorate, is_quorate, "{}", world.event_log());
    }
}

#[test]
pub(crate) fn rule_3_a_heartbeat_from_before_a_site_change_does_not_confirm_the_change() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    bench.run_with_peers(1_500, &[b, c]);
    let mut with_sites = parse(&uneven_sites());
    with_sites.hosts = bench.cluster.hosts.clone();
    with_sites.workloads = bench.cluster.workloads.clone();
    for from in [b, c] {
        let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq() + 1, &[b, c]);
        heartbeat.config_digest = with_sites.digest();
        bench.receive(heartbeat);
    }
    bench.cluster = with_sites.into();
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.advance(2_000);
    assert_eq!(bench.saved.former_sites.len(), 1);
    bench.run_with_peers(1_500, &[b, c]);
    assert_eq!(bench.saved.former_sites, []);
}

/// Returns a simulated cluster with two sites, of which north is preferred. A database runs on c, and has a
/// replica on a.
pub(crate) fn with_database(settings: &str) -> World {
    let text = two_sites().replace("name = \"t\"\n", "name = \"t\"\npreferred_site = \"north\"\n");
    let shop = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"c\", \"a\"]\npostgres = \"15/main\"\n";
    let mut world = World::new(&format!("{text}{shop}{settings}"), 4);
    world.start_replication(2, 0);
    world
}

#[test]
pub(crate) fn rule_4_the_site_with_the_only_in_sync_replica_survives_a_partition() {
    for (settings, expected) in
        [("", [true, false]), ("replication = \"async\"\nmax_loss = \"1min\"\n", [false, true])]
    {
        let world = with_database(settings);
        for host in 0..4 {
            let survives: Vec<_> =
                world.status(host).sites.iter().map(|site| site.survives_partition).collect();
            assert_eq!(survives, expected.map(Some), "{settings} on {host}\n{}", world.event_log());
        }
    }
}

#[test]
pub(crate) fn rule_12_a_bmc_at_the_other_site_is_read_through_a_host_there() {
    let mut world = World::new(&(two_sites() + "after_power_failure = \"on\"\n"), 3);
    world.run_until(30_000, "all quorate", World::all_quorate);
    world.run(2_000);
    assert!(
        world.event_log().lines().any(|line| line.contains(" c ") && line.contains("bmc-d")),
        "{}",
        world.event_log()
    );
}

#[test]
pub(crate) fn rule_8_an_unreachable_site_raises_one_alarm() {
    let mut world = World::new(&two_sites(), 2);
    world.run(90_000);
    let status = world.status(HOST_A);
    let is_south =
        |name: &Option<String>| name.as_deref().is_some_and(|name| ["south", "c", "d"].contains(&name));
    let alarms = status
        .alarm_codes
        .iter()
        .filter(|alarm| is_south(&alarm.subject.site) || is_south(&alarm.subject.host));
    assert_eq!(
        alarms.map(|alarm| alarm.code).collect::<Vec<_>>(),
        [AlarmCode::SiteLost],
        "{:?}",
        status.alarms
    );
    assert!(status.lost_site().unwrap().0.message.contains("`palisade confirm --site south "));
    assert_eq!(status.sites[1].state, SiteState::Unreachable);
}

/// Hosts declare a silent site lost after `suspect`, and only then ask the witness for its vote. That vote
/// must arrive before the grace period ends, when hosts without a quorum kill their workloads.
#[test]
pub(crate) fn rule_10_a_suspect_time_that_outlasts_the_grace_period_is_reported_as_unsafe() {
    let hazards =
        |suspect: &str| parse(&format!("{}[timing]\nsuspect = \"{suspect}\"\n", two_sites())).hazards.len();
    assert_eq!(["2999ms", "3s", "5s"].map(hazards), [0, 1, 1]);
}
