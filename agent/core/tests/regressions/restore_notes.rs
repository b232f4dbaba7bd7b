//! Tests that heartbeats show which restores of VMs each host knows of.

use palisade_ladder::DeviceReading;
use palisade_proto::Time;
use palisade_proto::wire::RESTORE_NOTES_VERSION;

use crate::common::{Bench, peers};
use crate::pending_power_offs::run_with_bmcs;

#[test]
fn the_version_of_restore_notes_is_sent_only_if_all_peers_can_read_it() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.engine.handle_restore_notes_version(7, Time(bench.now));
    for (peer_wire_version, sent) in [(RESTORE_NOTES_VERSION - 1, 0), (RESTORE_NOTES_VERSION, 7)] {
        run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, |heartbeat| {
            heartbeat.max_wire_version = peer_wire_version;
            heartbeat.restore_notes_version = if heartbeat.from == b { 9 } else { 0 };
        });
        assert_eq!(bench.last_heartbeat().restore_notes_version, sent);
    }
    let hosts = bench.engine.status(Time(bench.now)).hosts;
    let versions: Vec<_> = hosts.iter().map(|host| host.restore_notes_version).collect();
    assert_eq!(versions, [None, Some(9), None]);
}
