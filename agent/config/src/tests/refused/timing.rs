//! Checks the error messages for invalid durations, and for timeouts that contradict each other.

use super::assert_refused;

#[test]
fn invalid_durations_are_rejected() {
    assert_refused(
        "grace = \"3s\"",
        "grace = \"3\"",
        r#"
cluster.toml:9:9: `3` is not a valid time
9 | grace = "3"
  |         ^^^
  fix: write a whole number with its unit: ms, s, min or h, such as "3s"
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = \"0s\"",
        r#"
cluster.toml:9:9: the time must be more than zero
9 | grace = "0s"
  |         ^^^^
  fix: write a whole number with its unit: ms, s, min or h, such as "200ms" or "10min"
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = \"25h\"",
        r#"
cluster.toml:9:9: `25h` is too long
9 | grace = "25h"
  |         ^^^^^
  fix: write at most "24h"
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "drift = \"0.01\"",
        r#"
cluster.toml:9:9: `0.01` is not a valid clock drift
9 | drift = "0.01"
  |         ^^^^^^
  fix: write a percentage from "0%" to "20%", such as "1%" or "0.5%"
"#,
    );
    assert_refused(
        "timeout = \"10s\"",
        "timeout = \"10500ms\"",
        r#"
cluster.toml:13:11: the watchdog's `timeout` of 10.5 s is not a whole number of seconds
13 | timeout = "10500ms"
   |           ^^^^^^^^^
  fix: write whole seconds, such as "10s"
"#,
    );
}

/// SAFE-10: contradictory timeouts are rejected, and the error shows the violated inequality with both
/// values.
#[test]
fn contradictory_timeouts_are_refused_with_the_inequality() {
    assert_refused(
        "grace = \"3s\"",
        "heartbeat = \"300ms\"",
        r#"
cluster.toml:7:9: timing.lease (1 s) must be at least 4*timing.heartbeat = 1200 ms
7 | lease = "1s"
  |         ^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "suspect = \"1020ms\"",
        "suspect = \"1s\"",
        r#"
cluster.toml:8:11: timing.suspect (1 s) must be at least timing.lease*(1+drift), rounded up = 1011 ms
8 | suspect = "1s"
  |           ^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "rejoin_hold = \"1s\"",
        r#"
cluster.toml:9:15: timing.rejoin_hold (1 s) must be more than timing.suspect = 1020 ms
9 | rejoin_hold = "1s"
  |               ^^^^
  and: timing.rejoin_hold (1 s) must be at least the deadline of device `bmc-a` = 4 s (line 9)
  and: timing.rejoin_hold (1 s) must be at least the deadline of device `bmc-b` = 4 s (line 9)
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "grace = \"8s\"",
        r#"
cluster.toml:9:9: the sum of timing.grace and the 5 s for killing the workloads (13 s) must be less than watchdog.timeout = 10 s
9 | grace = "8s"
  |         ^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "timeout = \"10s\"",
        "timeout = \"4s\"",
        r#"
cluster.toml:13:11: watchdog.timeout (4 s) must be at least 5*timing.lease = 5 s
13 | timeout = "4s"
   |           ^^^^
  and: the sum of timing.grace and the 5 s for killing the workloads (8 s) must be less than watchdog.timeout = 4 s (line 9)
  and: timing.restart_hold (5 s) must be less than watchdog.timeout = 4 s (line 13)
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "restart_hold = \"10s\"",
        r#"
cluster.toml:9:16: timing.restart_hold (10 s) must be less than watchdog.timeout = 10 s
9 | restart_hold = "10s"
  |                ^^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "broker_round_trip = \"500ms\"",
        r#"
cluster.toml:9:21: timing.broker_round_trip (500 ms) must be less than timing.lease/2 = 500 ms
9 | broker_round_trip = "500ms"
  |                     ^^^^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "deadline = \"4s\"",
        "deadline = \"7s\"",
        r#"
cluster.toml:49:12: device `bmc-a`: deadline*retries (21 s) must be less than timing.order_deadline = 20 s
49 | deadline = "7s"
   |            ^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "deadline = \"4s\"",
        "deadline = \"11s\"\nretries = 1",
        r#"
cluster.toml:49:12: timing.rejoin_hold (10 s) must be at least the deadline of device `bmc-a` = 11 s
49 | deadline = "11s"
   |            ^^^^^
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
    assert_refused(
        "grace = \"3s\"",
        "order_deadline = \"12s\"",
        r#"
cluster.toml:49:12: device `bmc-a`: deadline*retries (12 s) must be less than timing.order_deadline = 12 s
49 | deadline = "4s"
   |            ^^^^
  and: device `bmc-b`: deadline*retries (12 s) must be less than timing.order_deadline = 12 s (line 52)
  fix: change one of the two timeouts in each condition that this message lists
"#,
    );
}
