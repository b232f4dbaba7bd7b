//! Tests cold starts in which a host is still isolated by the previous cluster, as after a blackout.
//!
//! In a *cold start*, hosts form a new cluster once they know that all silent hosts are off. The engine under
//! test runs on host a, and the test plays the other hosts.

use palisade_core::action::EngineAction;
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceId, DeviceReading, DeviceResponse};
use palisade_proto::{Incarnation, Time};

use crate::cold_start::run_cold_start;
use crate::common::{Bench, START_MS, WITNESS, config_text, parse_cluster, peers};
use crate::isolation::BMC;

/// The device that closes the switch port of host c.
const PORT: DeviceId = DeviceId(3);

/// Returns a test bench in which host a has just booted, and finds the switch port of c in the given state.
fn after_blackout(extra_config: &str, port: DeviceReading) -> Bench {
    let tables = format!(
        "{}[[device]]\nname = \"port-c\"\nkind = \"agent\"\nfences = \"c\"\nagent = \"fence_port\"\n\
         options = {{ plug = 3 }}\nproof = \"network_cut\"\nlevel = 2\n",
        config_text(3, extra_config, &[])
    );
    let mut bench = Bench::start(parse_cluster(&tables), StateFileContent::Absent, START_MS);
    bench.report_device_test(PORT, port);
    bench
}

/// Runs a cold start with the `locked` hosts. The port of c reads `off`, and all hosts have power until they
/// are ordered off. Returns the commands that have switched a device.
fn run_with_closed_port(
    bench: &mut Bench,
    ms: u64,
    locked: &[Incarnation],
) -> Vec<(DeviceId, DeviceCommand)> {
    let mut commands = Vec::new();
    for _ in 0..ms / 100 {
        if bench.engine.admitted() {
            bench.run_with_peers(100, locked);
        } else {
            run_cold_start(bench, 100, locked, None);
        }
        for order in std::mem::take(&mut bench.device_orders) {
            let response = if order.command == DeviceCommand::Read {
                let is_off = match commands.iter().rfind(|(device, _)| *device == order.device) {
                    Some((_, command)) => *command == DeviceCommand::Off,
                    None => order.device == PORT,
                };
                DeviceResponse::Reading(if is_off { DeviceReading::Off } else { DeviceReading::On })
            } else {
                assert!(order.send_until > Some(Time(bench.now)), "the driver may send {order:?}");
                commands.push((order.device, order.command));
                DeviceResponse::Acknowledged
            };
            bench.answer_order(&order, response);
        }
    }
    commands
}

/// The previous cluster has closed the switch port of c, so c can never take part in the cold start.
#[test]
fn a_cold_start_powers_off_a_host_behind_a_closed_port_and_then_opens_the_port() {
    let [b, _] = peers();
    let mut bench = after_blackout("", DeviceReading::Off);
    let commands = run_with_closed_port(&mut bench, 120_000, &[b]);
    assert!(bench.engine.admitted());
    assert_eq!(commands[0], (BMC, DeviceCommand::Off));
    assert!(commands.contains(&(PORT, DeviceCommand::On)), "{commands:?}");
    assert!(commands.contains(&(BMC, DeviceCommand::On)), "{commands:?}");
}

#[test]
fn safe_2_a_closed_port_allows_a_power_off_only_with_a_majority_or_the_consent_of_the_witness() {
    let [b, _] = peers();
    for (extra_config, port, locked) in [
        ("", DeviceReading::On, &[b][..]),
        ("", DeviceReading::Unknown, &[b]),
        ("", DeviceReading::Off, &[]),
        (WITNESS, DeviceReading::Off, &[b]),
    ] {
        let mut bench = after_blackout(extra_config, port);
        assert_eq!(run_with_closed_port(&mut bench, 60_000, locked), []);
        assert_eq!(bench.has_alarm("still isolated by port-c"), port == DeviceReading::Off);
    }
}

#[test]
fn a_founder_that_is_still_isolated_rejoins_if_a_member_with_open_paths_remains() {
    use DeviceReading::{Off, On};
    let [b, c] = peers();
    let mut text = config_text(3, "", &[]) + "[[storage]]\nname = \"lun\"\npath = \"/lun\"\n";
    for host in ["a", "b", "c"] {
        text += &format!(
            "[[device]]\nname = \"san-{host}\"\nkind = \"agent\"\nfences = \"{host}\"\nagent = \"fence_san\"\n\
             options = {{ plug = \"{host}\" }}\nproof = \"storage_revoked\"\nstorage = [\"lun\"]\nlevel = 2\n"
        );
    }
    for (readings, rejoins) in [([Off, On, Off], true), ([Off, Off, Off], false), ([On, Off, On], false)] {
        let mut bench = Bench::start(parse_cluster(&text), StateFileContent::Absent, START_MS);
        for (id, reading) in (3..).zip(readings) {
            bench.report_device_test(DeviceId(id), reading);
        }
        while !bench.engine.admitted() {
            run_cold_start(&mut bench, 100, &[b, c], None);
        }
        bench.run_with_peers(3_000, &[b, c]);
        let is_leaving =
            bench.actions.iter().any(|(_, action)| matches!(action, EngineAction::FlushDisks(_)));
        assert_eq!(is_leaving, rejoins, "{readings:?}");
    }
}
