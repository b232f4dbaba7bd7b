//! Tests that a configuration change is reported if it leaves the cluster less protected against failures.

use super::*;

/// Parses the valid configuration after replacing the first text of each pair with the second.
fn parse_with_edits(edits: &[(&str, &str)]) -> Cluster {
    let mut text = VALID_CONFIG.to_owned();
    for (from, to) in edits {
        assert!(text.contains(from), "the sound text has no {from:?}");
        text = text.replacen(from, to, 1);
    }
    Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the part of the valid configuration from `start` up to, but not including, `end`.
fn section(start: &str, end: &str) -> &'static str {
    VALID_CONFIG.get(VALID_CONFIG.find(start).unwrap()..VALID_CONFIG.find(end).unwrap()).unwrap()
}

#[test]
fn each_kind_of_protection_loss_is_reported() {
    let device_b = section("[[device]]\nname = \"bmc-b\"", "[[storage]]");
    let host_c = section("[[host]]\nid = 2", "[[device]]");
    let witness = section("[witness]", "[fencing]");
    // An empty expectation means that no loss is reported.
    for (edits, expected) in [
        (&[("budget = 2", "mode = \"shadow\"")][..], "shadow mode begins: "),
        (&[("runs_while_frozen = true", "runs_while_frozen = false")], "the watchdogs no longer prove "),
        (
            &[("runs_while_frozen = true", "runs_while_frozen = true\nrequire_test = true")],
            "a watchdog that has not passed ",
        ),
        (&[(device_b, "")], "b can no longer be fenced. "),
        (&[("hosts = [\"b\", \"a\"]", "hosts = [\"b\"]")], "workload dns can run only on b. "),
        // Two hosts without a witness lose quorum if either fails.
        (
            &[(host_c, ""), (witness, ""), ("hosts = [\"a\", \"b\", \"c\"]", "hosts = [\"a\", \"b\"]")],
            "the hosts lose quorum if more than 0 of them fail",
        ),
        (&[("priority = 10", "priority = 11")], ""),
        (&[(host_c, ""), ("hosts = [\"a\", \"b\", \"c\"]", "hosts = [\"a\", \"b\"]")], ""),
    ] {
        let new = parse_with_edits(edits);
        let losses = valid_cluster().protection_losses(&new);
        assert!(losses.len() == usize::from(!expected.is_empty()), "{losses:?}");
        assert!(losses.iter().all(|loss| loss.starts_with(expected)), "{losses:?}");
        assert_eq!(new.protection_losses(&valid_cluster()), Vec::<String>::new());
    }
}
