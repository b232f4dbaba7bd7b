//! Tests the setting `spread`, which places each workload on the host with the most free memory.
//!
//! The forecast, which predicts where workloads would go if a host were emptied (drained), must choose the
//! same hosts as the actual placement. The engine under test runs on host a, and the test plays the other
//! hosts.

use palisade_core::status::DepartureKind;
use palisade_proto::message::MEMORY_UNIT;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, HOST_B, HOST_C, HOST_D, incarnation};

/// Returns a test bench in which host a decides where six guests (virtual machines) of 4 GiB each run. Hosts
/// b and c have `b_gib` and `c_gib` of memory. Host b runs the first two guests. Host d runs the others if
/// `d_runs` is set, and refuses them otherwise.
fn coordinator_of_guests(setting: &str, [b_gib, c_gib]: [u64; 2], d_runs: bool) -> Bench {
    let guest = |id| {
        format!(
            "[[workload]]\nid = {id}\nname = \"vm{id}\"\nhosts = [\"d\", \"b\", \"c\"]\n{setting}\nmemory = \"4GiB\"\nlibvirt = {{ domain = \"vm{id}\" }}\n"
        )
    };
    let others = [incarnation(HOST_B, 1), incarnation(HOST_C, 1), incarnation(HOST_D, 1)];
    let mut bench = Bench::new(4, &(1..=6).map(guest).collect::<String>(), &others);
    for _ in 0..60 {
        bench.advance(50);
        for (from, (gib, guest_ids)) in others.into_iter().zip([(b_gib, 1..3), (c_gib, 0..0), (64, 3..7)]) {
            let mut heartbeat = bench.heartbeat_from(from, bench.peer_seq(), &others);
            heartbeat.max_wire_version = HEARTBEAT_VERSION;
            heartbeat.guest_memory_units = u16::try_from((gib << 30) / MEMORY_UNIT).unwrap();
            let reported = if from == others[2] && !d_runs {
                &mut heartbeat.refused_workloads
            } else {
                &mut heartbeat.busy_workloads
            };
            *reported = guest_ids.map(WorkloadId).collect();
            heartbeat.grants = [bench.peer_vote()].into_iter().collect();
            bench.receive(heartbeat);
        }
    }
    bench
}

#[test]
fn placement_and_forecast_spread_guests_by_free_memory() {
    for (setting, memory, expected) in [
        ("", [32, 32], "bbbb"),
        ("spread = true", [32, 32], "ccbc"),
        ("spread = true", [33, 31], "ccbc"),
        ("spread = true", [32, 16], "bbbc"),
        ("spread = true", [0, 0], "ccbc"),
    ] {
        let bench = coordinator_of_guests(setting, memory, false);
        let placements =
            bench.last_heartbeat().placements.iter().filter(|placement| placement.workload.0 > 0);
        let placed: String =
            placements.map(|placement| char::from(b'a' + placement.target.host.number())).collect();
        assert_eq!(placed, expected, "{setting} {memory:?}");
        let bench = coordinator_of_guests(setting, memory, true);
        let reports = [bench.engine.status(Time(bench.now))];
        let forecast = bench.engine.forecast(
            &[incarnation(HOST_D, 1).host],
            DepartureKind::Drain,
            &reports,
            Time(bench.now),
        );
        assert_eq!(
            forecast.workloads.iter().filter_map(|workload| workload.starts_on.clone()).collect::<String>(),
            expected
        );
    }
}
