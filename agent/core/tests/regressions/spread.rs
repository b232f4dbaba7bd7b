//! Workloads with `spread` go to the host with the most free memory.

use palisade_core::status::DepartureKind;
use palisade_proto::message::{MEMORY_UNIT, VoteGrant};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, life};

/// Host a coordinates six guests of 4 GiB. Host b runs the first two, and d runs the others if `d_runs`.
fn cluster(setting: &str, [b_gib, c_gib]: [u64; 2], d_runs: bool) -> Bench {
    let guest = |id| {
        format!(
            "[[workload]]\nid = {id}\nname = \"vm{id}\"\nhosts = [\"d\", \"b\", \"c\"]\n{setting}\nmemory = \"4GiB\"\nlibvirt = {{ domain = \"vm{id}\" }}\n"
        )
    };
    let others = [life(1, 1), life(2, 1), life(3, 1)];
    let mut bench = Bench::new(4, &(1..=6).map(guest).collect::<String>(), &others);
    for _ in 0..60 {
        bench.wait(50);
        for (from, (gib, runs)) in others.into_iter().zip([(b_gib, 1..3), (c_gib, 0..0), (64, 3..7)]) {
            let mut word = bench.word(from, bench.now * 1000, &others);
            (word.max_wire_version, word.guest_memory_units) =
                (HEARTBEAT_VERSION, u16::try_from((gib << 30) / MEMORY_UNIT).unwrap());
            let said = if from == others[2] && !d_runs {
                &mut word.refused_workloads
            } else {
                &mut word.busy_workloads
            };
            *said = runs.map(WorkloadId).collect();
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            bench.hear(word);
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
        let bench = cluster(setting, memory, false);
        let places = bench.last_heartbeat().placements.iter().filter(|place| place.workload.0 > 0);
        let placed: String = places.map(|place| char::from(b'a' + place.target.host.number())).collect();
        assert_eq!(placed, expected, "{setting} {memory:?}");
        let bench = cluster(setting, memory, true);
        let reports = [bench.engine.status(Time(bench.now))];
        let forecast =
            bench.engine.forecast(&[life(3, 1).host], DepartureKind::Drain, &reports, Time(bench.now));
        assert_eq!(
            forecast.workloads.iter().filter_map(|one| one.starts_on.clone()).collect::<String>(),
            expected
        );
    }
}
