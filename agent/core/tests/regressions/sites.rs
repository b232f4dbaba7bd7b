//! The rules of two sites (PROTOCOL, "Sites") that few simulated histories or none can break.

use palisade_config::Cluster;
use palisade_core::record::AlarmCode;
use palisade_core::status::SiteState;
use palisade_proto::Time;

use crate::cluster::{World, config};
use crate::common::{Bench, life};

const WITNESS: &str = "[witness]\nbroker = \"mqtt://10.0.2.1\"\nkeys = [ { id = 1, file = \"/w\" } ]\n";

/// Hosts a and b stand at the site north, c and d at the site south.
pub(crate) fn two_sites() -> String {
    let mut text = config(4, 1);
    for (host, site) in [("a", "north"), ("b", "north"), ("c", "south"), ("d", "south")] {
        text =
            text.replace(&format!("name = \"{host}\"\n"), &format!("name = \"{host}\"\nsite = \"{site}\"\n"));
    }
    text + WITNESS + "[fencing]\npower_from = \"site\"\n"
}

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, "test").unwrap_or_else(|error| panic!("{error}"))
}

/// Hosts a and b stand at the site north, and c at the site south. No witness answers, so a quorum needs all three.
fn uneven_sites() -> String {
    config(3, 1)
        .replace("name = \"a\"\n", "name = \"a\"\nsite = \"north\"\n")
        .replace("name = \"b\"\n", "name = \"b\"\nsite = \"north\"\n")
        .replace("name = \"c\"\n", "name = \"c\"\nsite = \"south\"\n")
        + WITNESS
}

/// Without sites, a and b are a quorum. With them, c and the witness are one.
#[test]
pub(crate) fn rule_3_a_host_counts_by_the_former_sites_too_until_all_members_have_the_new_ones() {
    for (reloaded, is_quorate) in [(&[0, 1][..], false), (&[0, 1, 2], true)] {
        let mut world = World::new(&uneven_sites(), 3);
        world.until(20_000, "all quorate", World::all_quorate);
        world.reload(&(config(3, 1) + WITNESS), reloaded);
        // The second process finds the new sites in the saved state.
        for _ in 0..2 {
            world.restart_agent(0);
            world.until(3_000, "all quorate", World::all_quorate);
            world.run(2_000);
        }
        world.panic(2);
        world.run(2_500);
        assert_eq!(world.status(0).quorate, is_quorate, "{}", world.story());
    }
}

#[test]
pub(crate) fn rule_3_a_heartbeat_from_before_the_change_shows_no_agreement() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, WITNESS, &[b, c]);
    bench.live(1_500, &[b, c]);
    let mut with_sites = parse(&uneven_sites());
    (with_sites.hosts, with_sites.workloads) = (bench.cluster.hosts.clone(), bench.cluster.workloads.clone());
    for from in [b, c] {
        let mut word = bench.word(from, bench.now * 1000 + 1, &[b, c]);
        word.config_digest = with_sites.digest();
        bench.hear(word);
    }
    bench.cluster = with_sites.into();
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.wait(2_000);
    assert_eq!(bench.saved.former_sites.len(), 1);
    bench.live(1_500, &[b, c]);
    assert_eq!(bench.saved.former_sites, []);
}

/// North is preferred. The database runs on c, and has a copy on a.
pub(crate) fn with_database(settings: &str) -> World {
    let text = two_sites().replace("name = \"t\"\n", "name = \"t\"\npreferred_site = \"north\"\n");
    let shop = "[[workload]]\nid = 1\nname = \"shop\"\nhosts = [\"c\", \"a\"]\npostgres = \"15/main\"\n";
    let mut world = World::new(&format!("{text}{shop}{settings}"), 4);
    world.copy_from(2, 0);
    world
}

#[test]
pub(crate) fn rule_4_the_site_with_the_only_complete_copy_asks_first_and_all_hosts_agree_on_it() {
    for (settings, goes_on) in
        [("", [true, false]), ("replication = \"async\"\nmax_loss = \"1min\"\n", [false, true])]
    {
        let world = with_database(settings);
        for host in 0..4 {
            let told: Vec<_> = world.status(host).sites.iter().map(|site| site.survives_partition).collect();
            assert_eq!(told, goes_on.map(Some), "{settings} on {host}\n{}", world.story());
        }
    }
}

#[test]
pub(crate) fn rule_12_a_cold_start_has_the_neighbour_read_a_host_at_the_other_site() {
    let mut world = World::new(&(two_sites() + "after_power_failure = \"on\"\n"), 3);
    world.until(30_000, "all quorate", World::all_quorate);
    world.run(2_000);
    assert!(
        world.story().lines().any(|line| line.contains(" c ") && line.contains("bmc-d")),
        "{}",
        world.story()
    );
}

#[test]
pub(crate) fn rule_8_a_site_that_stays_dark_has_one_alarm() {
    let mut world = World::new(&two_sites(), 2);
    world.run(90_000);
    let status = world.status(0);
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

#[test]
pub(crate) fn rule_10_the_survivors_must_get_the_witness_before_their_grace_ends() {
    let hazards =
        |suspect: &str| parse(&format!("{}[timing]\nsuspect = \"{suspect}\"\n", two_sites())).hazards.len();
    assert_eq!(["2999ms", "3s", "5s"].map(hazards), [0, 1, 1]);
}
