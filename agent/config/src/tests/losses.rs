//! The losses of protection by a changed configuration, an example of each kind.

use super::*;

/// The sound configuration after these changes.
fn changed(changes: &[(&str, &str)]) -> Cluster {
    let mut text = SOUND.to_owned();
    for (from, to) in changes {
        assert!(text.contains(from), "the sound text has no {from:?}");
        text = text.replacen(from, to, 1);
    }
    Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn a_change_that_takes_protection_away_is_told() {
    let device_b = SOUND.find("[[device]]\nname = \"bmc-b\"").zip(SOUND.find("[[storage]]"));
    let device_b = device_b.and_then(|(from, to)| SOUND.get(from..to)).unwrap();
    let host_c = SOUND.find("[[host]]\nid = 2").zip(SOUND.find("[[device]]")).unwrap();
    let host_c = SOUND.get(host_c.0..host_c.1).unwrap();
    let witness = SOUND.find("[witness]").zip(SOUND.find("[fencing]")).unwrap();
    let witness = SOUND.get(witness.0..witness.1).unwrap();
    for (changes, told) in [
        (&[("budget = 2", "mode = \"shadow\"")][..], "shadow mode begins: "),
        (&[("runs_while_frozen = true", "runs_while_frozen = false")], "the watchdogs no longer prove "),
        (
            &[("runs_while_frozen = true", "runs_while_frozen = true\nrequire_test = true")],
            "a watchdog that has not passed ",
        ),
        (&[(device_b, "")], "b can no longer be fenced. "),
        (&[("hosts = [\"b\", \"a\"]", "hosts = [\"b\"]")], "workload dns can run only on b. "),
        // Of two hosts without a witness, none may fail.
        (
            &[(host_c, ""), (witness, ""), ("hosts = [\"a\", \"b\", \"c\"]", "hosts = [\"a\", \"b\"]")],
            "the hosts lose their quorum if more than 0 of them fail",
        ),
        (&[("priority = 10", "priority = 11")], ""),
        (&[(host_c, ""), ("hosts = [\"a\", \"b\", \"c\"]", "hosts = [\"a\", \"b\"]")], ""),
    ] {
        let new = changed(changes);
        let losses = sound().protection_losses(&new);
        assert!(losses.len() == usize::from(!told.is_empty()), "{losses:?}");
        assert!(losses.iter().all(|loss| loss.starts_with(told)), "{losses:?}");
        assert_eq!(new.protection_losses(&sound()), Vec::<String>::new());
    }
}
