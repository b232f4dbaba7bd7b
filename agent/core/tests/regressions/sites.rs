//! The rules of two sites (PROTOCOL, "Sites") that no simulated history can break: those about the configuration, and about alarms.

use palisade_core::config::Cluster;
use palisade_core::record::AlarmCode;
use palisade_core::status::SiteState;

use crate::cluster::{World, config};

/// Hosts a and b stand at the site north, c and d at the site south.
pub(crate) fn two_sites() -> String {
    let mut text = config(4, 1);
    for (host, site) in [("a", "north"), ("b", "north"), ("c", "south"), ("d", "south")] {
        text =
            text.replace(&format!("name = \"{host}\"\n"), &format!("name = \"{host}\"\nsite = \"{site}\"\n"));
    }
    text + "[witness]\nbroker = \"mqtt://10.0.2.1\"\nkeys = [ { id = 1, file = \"/w\" } ]\n[fencing]\npower_from = \"site\"\n"
}

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, "test").unwrap_or_else(|error| panic!("{error}"))
}

#[test]
pub(crate) fn rule_3_a_reload_moves_no_host_to_another_site() {
    let (before, text) = (parse(&two_sites()), two_sites());
    for other in [text.replacen("site = \"north\"", "site = \"south\"", 1), config(4, 1)] {
        let other = parse(&other);
        for refused in [other.follows(&before), before.follows(&other)] {
            assert!(refused.unwrap_err().contains("only while all agents are stopped"));
        }
    }
    let preferred = parse(&text.replace("name = \"t\"\n", "name = \"t\"\npreferred_site = \"south\"\n"));
    assert_eq!(preferred.follows(&before), Ok(()));
}

#[test]
pub(crate) fn rule_8_a_site_that_stays_dark_has_one_alarm() {
    let mut world = World::new(&two_sites(), 2);
    world.run(90_000);
    let status = world.status(0);
    let is_south =
        |name: &Option<String>| name.as_deref().is_some_and(|name| ["south", "c", "d"].contains(&name));
    let alarms =
        status.alarm_codes.iter().filter(|alarm| is_south(&alarm.about.site) || is_south(&alarm.about.host));
    assert_eq!(
        alarms.map(|alarm| alarm.code).collect::<Vec<_>>(),
        [AlarmCode::SiteLost],
        "{:?}",
        status.alarms
    );
    assert!(status.lost_site().unwrap().0.what.contains("`palisade confirm --site south "));
    assert_eq!(status.sites[1].state, SiteState::Unreachable);
}

#[test]
pub(crate) fn rule_10_the_survivors_must_get_the_witness_before_their_grace_ends() {
    let hazards =
        |suspect: &str| parse(&format!("{}[timing]\nsuspect = \"{suspect}\"\n", two_sites())).hazards.len();
    assert_eq!(["2999ms", "3s", "5s"].map(hazards), [0, 1, 1]);
}
