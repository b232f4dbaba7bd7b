//! Tests of the setting `independent_links`.
//!
//! `grace` is how long a host keeps its workloads running after it has lost quorum. The default is shorter if
//! each host has a watchdog and two network links that cannot fail together.

use super::*;
use crate::ConfigEditor;

const DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";
const WATCHDOG: &str = "[watchdog]\ndevice = \"/dev/watchdog0\"\nruns_while_frozen = true\n";

/// Returns a configuration of three hosts with this number of links each.
fn base_config(links: usize) -> String {
    let mut text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n".to_owned();
    for id in 1..=3 {
        let links: Vec<String> = (0..links).map(|network| format!("10.{network}.0.{id}:7411")).collect();
        text += &format!(
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d310{id}\"\nlinks = {links:?}\n"
        );
    }
    text
}

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, "").unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn cluster(links: usize, watchdog: &str, timing: &str) -> Cluster {
    parse(&format!("{}{watchdog}{DELAY}{timing}\n", base_config(links)))
}

#[test]
fn only_independent_links_shorten_grace() {
    for (links, watchdog, timing, grace_ms, has_note) in [
        (2, WATCHDOG, "", 3_000, true),
        (2, WATCHDOG, "independent_links = true", 3_000, false),
        (2, WATCHDOG, "independent_links = false", 63_000, false),
        (2, WATCHDOG, "grace = \"3s\"", 3_000, false),
        (2, WATCHDOG, "independent_links = false\ngrace = \"20s\"", 20_000, false),
        (1, WATCHDOG, "", 63_000, false),
        (1, WATCHDOG, "independent_links = true", 63_000, false),
        (2, "", "", 63_000, false),
        (2, "", "independent_links = true", 63_000, false),
    ] {
        let cluster = cluster(links, watchdog, timing);
        let case = format!("{links} links\n{watchdog}{timing}");
        assert_eq!(cluster.timing.quorum_loss_grace.0, grace_ms, "{case}");
        assert_eq!(cluster.tolerance_advice().is_some(), has_note, "{case}");
        assert_eq!(
            cluster.outage_tolerance().to_string().contains("independent_links = false"),
            has_note,
            "{case}"
        );
    }
}

#[test]
fn independent_links_affects_the_digest_only_through_grace() {
    let digest = |timing| cluster(2, WATCHDOG, timing).digest();
    assert_eq!(digest("independent_links = true"), digest(""));
    assert_eq!(digest("independent_links = false"), digest("grace = \"63s\""));
    assert_ne!(digest("independent_links = false"), digest(""));
}

#[test]
fn implicitly_shortening_grace_is_reported_as_a_protection_loss() {
    let with_implicit_short_grace = cluster(2, WATCHDOG, "");
    for before in [cluster(2, "", ""), cluster(1, WATCHDOG, "")] {
        let losses = before.protection_losses(&with_implicit_short_grace);
        assert!(losses.len() == 1 && losses[0].contains("independent_links = false"), "{losses:?}");
        assert_eq!(before.protection_losses(&cluster(2, WATCHDOG, "independent_links = true")), [""; 0]);
    }
    assert_eq!(with_implicit_short_grace.protection_losses(&with_implicit_short_grace), [""; 0]);
    assert!(cluster(2, "", "").differs_only_in_watchdog(&with_implicit_short_grace));
}

#[test]
fn the_editor_adds_the_setting_in_every_toml_syntax() {
    let rest = base_config(2) + WATCHDOG;
    for text in [
        format!("{DELAY}{rest}"),
        format!("{DELAY}{rest}").replace('\n', "\r\n"),
        format!("{rest}{}", DELAY.trim_end()),
        format!("timing.fence_delay = \"10s\" # why\n{rest}"),
        format!("timing = {{ fence_delay = \"10s\" }}\n{rest}"),
    ] {
        let mut edit = ConfigEditor::parse(&text).unwrap();
        edit.mark_links_dependent();
        assert_eq!(parse(&edit.edited_text()).timing.quorum_loss_grace.0, 63_000, "{text}");
    }
}
