//! Tests of `[timing]`: the defaults, the values that are derived from other settings, and risky
//! combinations.

use super::*;

#[test]
fn defaults_of_each_profile_are_consistent() {
    for profile in ["default", "fast"] {
        let text = VALID_CONFIG
            .replacen("name = \"edge-a\"", &format!("name = \"edge-a\"\nprofile = \"{profile}\""), 1)
            .replacen("lease = \"1s\"\nsuspect = \"1020ms\"\ngrace = \"3s\"", "", 1);
        let cluster = Cluster::parse(&text, "cluster.toml").unwrap_or_else(|error| panic!("{error}"));
        let lease = if profile == "fast" { 250 } else { 1000 };
        assert_eq!(cluster.timing.lease, Duration::ms(lease));
    }
}

#[test]
fn default_suspect_follows_lease_and_drift() {
    let text =
        VALID_CONFIG.replacen("suspect = \"1020ms\"", "", 1).replacen("lease = \"1s\"", "lease = \"2s\"", 1);
    assert_eq!(Cluster::parse(&text, "").unwrap().timing.suspect_after, Duration::ms(2040));
    let text = text.replacen("[watchdog]", "drift = \"5%\"\n[watchdog]", 1);
    assert_eq!(Cluster::parse(&text, "").unwrap().timing.suspect_after, Duration::ms(2101));
}

#[test]
fn watchdog_timing_limits_apply_only_with_a_watchdog() {
    let text = VALID_CONFIG.replacen(
        "[watchdog]\ndevice = \"/dev/watchdog0\"\ntimeout = \"10s\"\nruns_while_frozen = true\n",
        "restart_hold = \"30s\"\n",
        1,
    );
    assert!(Cluster::parse(&text, "").is_ok());
}

/// SAFE-10: these timeouts could stop the workloads of a healthy host, or get it fenced. An earlier release
/// accepted them, so they are hazards: an agent still starts with them, but `check config` rejects them.
#[test]
fn timeouts_that_endanger_healthy_hosts_are_hazards() {
    let witness_table = "[witness]\nbroker = \"mqtt://10.0.0.9:1883\"\nkeys = [ { id = 1, file = \"/etc/palisade/witness.key\" } ]\n";
    let slow_suspect_message = "timing.suspect (3500 ms) must be less than timing.lease + timing.grace - 3*timing.heartbeat - timing.broker_round_trip = 3200 ms";
    for (from, to, expected) in [
        ("suspect = \"1020ms\"", "suspect = \"3s\"", None),
        ("suspect = \"1020ms\"", "suspect = \"3500ms\"", Some(slow_suspect_message)),
        (witness_table, "", None),
        (
            "grace = \"3s\"",
            "join_timeout = \"1s\"",
            Some(
                "timing.join_timeout (1 s) must be more than timing.lease*(1+drift) + 2*timing.heartbeat = 1411 ms",
            ),
        ),
        (
            "grace = \"3s\"",
            "restart_hold = \"1s\"",
            Some("timing.restart_hold (1 s) must be at least timing.suspect = 1020 ms"),
        ),
    ] {
        let cluster =
            Cluster::parse(&VALID_CONFIG.replacen(from, to, 1), "").unwrap_or_else(|error| panic!("{error}"));
        let messages: Vec<&str> = cluster.hazards.iter().map(|hazard| hazard.error().message()).collect();
        assert_eq!(messages, expected.into_iter().collect::<Vec<_>>(), "{to}");
        assert!(
            cluster
                .hazards
                .iter()
                .all(|hazard| hazard.blocks_nothing() && hazard.error().line_column().is_some())
        );
    }
    // With `on_quorum_loss = "keep"`, a host never kills its workloads, so a long `suspect` is harmless.
    let keeps_workloads = VALID_CONFIG
        .replacen("name = \"edge-a\"", "name = \"edge-a\"\non_quorum_loss = \"keep\"", 1)
        .replacen(
            "[watchdog]\ndevice = \"/dev/watchdog0\"\ntimeout = \"10s\"\nruns_while_frozen = true\n",
            "",
            1,
        )
        .replacen("suspect = \"1020ms\"", "suspect = \"4s\"", 1);
    assert_eq!(Cluster::parse(&keeps_workloads, "").unwrap().hazards, []);
    // The watchdog may last have been fed a quarter of its timeout before quorum was lost, so only three
    // quarters of the timeout can be relied on.
    let long_timeouts = VALID_CONFIG.replacen("timeout = \"10s\"", "timeout = \"60s\"", 1).replacen(
        "suspect = \"1020ms\"\ngrace = \"3s\"",
        "suspect = \"48s\"\ngrace = \"50s\"\nrejoin_hold = \"50s\"\nrestart_hold = \"50s\"",
        1,
    );
    let long_timeouts = Cluster::parse(&long_timeouts, "").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(long_timeouts.hazards.len(), 1);
    assert!(
        long_timeouts.hazards[0].error().message().contains("3/4*watchdog.timeout"),
        "{:?}",
        long_timeouts.hazards
    );
}

#[test]
fn fence_delay_changes_the_tolerated_outages() {
    let watchdog = "[watchdog]\ndevice = \"/dev/watchdog0\"\ntimeout = \"10s\"\nruns_while_frozen = true\n";
    let isolating_device = "[[device]]\nname = \"n\"\nkind = \"nft\"\non = \"survivors\"\nfences = \"h0\"\naddresses = [\"10.0.0.1\"]\n";
    let delay = "fence_delay = \"10s\"\n";
    for (timing, tables, links, one_host_outage_ms, all_hosts_outage_ms, watchdog_grace_ms) in [
        ("", "", 1, 420, Some(2_000), 0),
        ("fence_delay = \"0s\"\n", watchdog, 1, 420, Some(2_000), 0),
        (delay, "", 1, 10_000, None, 0),
        (delay, isolating_device, 1, 10_000, Some(62_000), 0),
        (delay, watchdog, 1, 10_000, Some(62_000), 60_000),
        (delay, watchdog, 2, 2_000, Some(2_000), 0),
        ("fence_delay = \"10s\"\ngrace = \"20s\"\n", watchdog, 2, 10_000, Some(19_000), 17_000),
    ] {
        let mut text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[timing]\n{timing}{tables}"
        );
        for id in 0..3 {
            let links: Vec<String> = (0..links).map(|net| format!("10.{net}.0.{}:7411", id + 1)).collect();
            text += &format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d310{id}\"\nlinks = {links:?}\n"
            );
        }
        let cluster = Cluster::parse(&text, "").unwrap_or_else(|error| panic!("{error}"));
        let tolerance = cluster.outage_tolerance();
        let actual = (
            tolerance.one_host_cut_off.0,
            tolerance.all_hosts_cut_off.map(|time| time.0),
            cluster.watchdog_grace().0,
        );
        assert_eq!(actual, (one_host_outage_ms, all_hosts_outage_ms, watchdog_grace_ms), "{text}");
        assert_eq!(
            tolerance.to_string().contains("With a second link"),
            watchdog_grace_ms > 0 && links == 1,
            "{tolerance}"
        );
        let assumes_independent_links = timing == delay && links == 2;
        assert_eq!(
            cluster.tolerance_advice().is_some(),
            !timing.starts_with(delay) || assumes_independent_links
        );
    }
}
