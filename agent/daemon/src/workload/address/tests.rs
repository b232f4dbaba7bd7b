//! On networks of the test's own: two hosts, each in a network namespace, at the ends of one cable.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::libc;
use palisade_config::part;
use palisade_core::status::AddressStatus;
use palisade_devices::SendDeadline;

use super::neighbours::NeighbourHost;
use super::*;
use crate::testing::TempDir;
use crate::workload::WorkloadOptions;

/// Runs on a thread whose network is one of the test's own, with a neighbour in another one.
fn on_a_cable(test: impl FnOnce(&str) + Send) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let neighbour = format!("palisade-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    std::thread::scope(|scope| {
        let done = scope.spawn(|| {
            // SAFETY: it concerns this thread alone, which ends with the test.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            ip(&format!("netns add {neighbour}"));
            ip(&format!("link add own type veth peer name other netns {neighbour}"));
            for (place, name, number) in [("", "own", 1), (&*format!("-n {neighbour} "), "other", 2)] {
                ip(&format!("{place}link set {name} up"));
                ip(&format!("{place}address add 10.0.0.{number}/24 dev {name}"));
                ip(&format!("{place}address add fd00::{number}/64 dev {name} nodad"));
            }
            test(&neighbour);
        });
        let done = done.join();
        ip(&format!("netns delete {neighbour}"));
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

fn ip(arguments: &str) -> String {
    let ended = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    assert!(ended.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

fn address(dir: &TempDir, text: &str, prefix: u8, interface: Option<&str>) -> Address {
    address_until(u64::MAX, dir, text, prefix, interface)
}

/// The host has a quorum until then, and it is 0 us now.
fn address_until(quorum_us: u64, dir: &TempDir, text: &str, prefix: u8, interface: Option<&str>) -> Address {
    let configured = part::Address {
        ip: text.parse().unwrap(),
        prefix_len: prefix,
        interface: interface.map(str::to_owned),
    };
    let quorum = SendDeadline::new(quorum_us, || 0);
    let options = WorkloadOptions { quorum_deadline: quorum, ..WorkloadOptions::new(dir.path().to_owned()) };
    Address {
        host: Arc::new(SharedDriverState::new(options)),
        configured,
        conflict_probe: Mutex::default(),
        holder: Mutex::default(),
    }
}

#[test]
#[ignore = "needs root"]
fn an_address_is_taken_announced_and_given_up() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                // The neighbour believes that another machine has it.
                ip(&format!(
                    "-n {neighbour} neigh replace {text} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                let own = address(&dir, text, prefix, None);
                assert_eq!(own.status().await, ObservedState::Stopped);
                assert!(own.start().await.is_ok());
                assert_eq!(own.status().await, ObservedState::Running);
                assert!(described(&dir, text).held_for_ms.is_some());
                while ip(&format!("-n {neighbour} neigh show {text}")).contains("02:00:00:00:00:99") {
                    tokio::task::yield_now().await;
                }
                assert!(described(&dir, text).announced_ago_ms.is_some());
                own.kill().await.unwrap();
                assert_eq!(described(&dir, text).held_for_ms, None);
                own.stop().await.unwrap();
                assert_eq!(own.status().await, ObservedState::Stopped);
            }
        });
    });
}

/// The address in `palisade status`.
fn described(dir: &TempDir, text: &str) -> AddressStatus {
    let mut status = crate::testing::agent::sample_status();
    let address =
        AddressStatus { ip: text.parse().unwrap(), site: None, held_for_ms: None, announced_ago_ms: None };
    status.workloads[0].addresses = vec![address];
    add_address_status(&mut status, dir.path());
    status.workloads[0].addresses.remove(0)
}

/// As one that hung after it was told to start the workload, and goes on when another host has the address.
#[test]
#[ignore = "needs root"]
fn safe_1_a_host_without_a_quorum_takes_no_address() {
    on_a_cable(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let own = address_until(0, &dir, "10.0.0.50", 24, None);
            assert!(
                matches!(own.start().await, Err(StartError::NotBegun(reason)) if reason.contains("lost its quorum"))
            );
            assert_eq!(own.status().await, ObservedState::Stopped);
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_that_another_machine_has_is_not_taken() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                ip(&format!("-n {neighbour} address add {text}/{prefix} dev other nodad"));
                let own = address(&dir, text, prefix, None);
                let Err(StartError::NotBegun(reason)) = own.start().await else { panic!("{text} was taken") };
                assert!(reason.starts_with("another machine, with the MAC address "), "{reason}");
                assert_eq!(own.status().await, ObservedState::Stopped);
                // An answer from before the parts that start first counts for a moment.
                let asked = |asked_ms| {
                    let found = interfaces::choose_interface(&own.configured);
                    let answer = tokio::spawn(async move {
                        found.map(|place| UnclaimedAddress { interface: place, probed_at_ms: asked_ms })
                    });
                    *lock(&own.conflict_probe) = Some(AddressProbe(answer));
                };
                asked(0);
                assert!(matches!(own.start().await, Err(StartError::NotBegun(_))));
                asked(boottime_ms());
                assert!(own.start().await.is_ok());
                own.stop().await.unwrap();
            }
            for (text, interface, expected) in [
                ("192.168.7.7", None, "no interface of this host has an address in the network"),
                ("10.0.0.60", Some("br9"), "this host has no interface br9"),
                ("10.0.0.60", Some("lo"), "is down or has no carrier"),
            ] {
                let Err(StartError::NotBegun(reason)) = address(&dir, text, 24, interface).start().await else {
                    panic!("{text} was taken")
                };
                assert!(reason.contains(expected), "{reason}");
            }
            let [inside, outside] = ["10.0.0.60", "192.168.7.7"]
                .map(|text| wrong_interface_reason(&address(&dir, text, 24, Some("own")).configured));
            assert_eq!(inside, None);
            assert!(outside.unwrap().contains("outside the network of its interface own (10.0.0.1/24)"));
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_is_found_again_on_an_interface_that_was_renamed_or_unplugged() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let own = address(&dir, "10.0.0.50", 24, Some("own"));
            assert!(own.start().await.is_ok());
            for change in ["own down", "own name new", "new up"] {
                ip(&format!("link set {change}"));
            }
            assert_eq!(own.status().await, ObservedState::Running);
            let troubles = own.host.options.addresses.problems.clone();
            for (cable, is_alarm) in [("down", true), ("up", false)] {
                ip(&format!("-n {neighbour} link set other {cable}"));
                while troubles.alarms().is_empty() == is_alarm {
                    assert_eq!(own.status().await, ObservedState::Running);
                }
            }
            own.stop().await.unwrap();
            assert!(!ip("address show").contains("10.0.0.50"));
            assert!(
                matches!(own.can_start(), CanStart::No(reason) if reason.contains("this host has no interface own"))
            );
        });
    });
}

/// Clients reach either of the two.
#[test]
#[ignore = "needs root"]
fn another_machine_that_takes_the_address_later_is_an_alarm() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        // The neighbour is a switch, too, and this host has two interfaces there.
        ip(&format!("link add second type veth peer name another netns {neighbour}"));
        ip("link set second up");
        ip(&format!("-n {neighbour} link add switch type bridge"));
        for port in ["other", "another"] {
            ip(&format!("-n {neighbour} link set {port} master switch up"));
        }
        ip(&format!("-n {neighbour} link set switch up"));
        // The kernel may take a second to see that the cable is plugged in.
        while !ip(&format!("-n {neighbour} link show another")).contains("state UP") {}
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                let own = address(&dir, text, prefix, Some("own"));
                let troubles = own.host.options.addresses.problems.clone();
                assert!(own.start().await.is_ok());
                // Both interfaces answer for it.
                let held = interfaces::find_by_address(own.configured.ip).unwrap().unwrap();
                let neighbours = &own.host.options.addresses.neighbours;
                let wire = open_packet_socket(&held, own.configured.ip, neighbours.macs_of_off_hosts())
                    .unwrap()
                    .unwrap();
                assert_eq!(wire.find_other_holder(PROBE_TIMEOUT).await.unwrap(), None);
                ip(&format!("-n {neighbour} address add {text}/{prefix} dev switch nodad"));
                while troubles.alarms().is_empty() {
                    tokio::time::sleep(PROBE_TIMEOUT).await;
                }
                assert!(troubles.alarms()[0].1.contains(&format!("also uses the address {text}")));
                own.kill().await.unwrap();
                assert!(troubles.alarms().is_empty());
            }
        });
    });
}

/// A mistyped address must not take the host off its network.
#[test]
#[ignore = "needs root"]
fn an_address_that_the_agent_has_not_added_is_never_removed() {
    on_a_cable(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.1", 24), ("fd00::1", 64)] {
                let own = address(&dir, text, prefix, Some("own"));
                assert!(
                    matches!(own.status().await, ObservedState::Unknown { reason } if reason.contains("already has the address"))
                );
                assert!(matches!(own.start().await, Err(StartError::NotBegun(_))));
                own.kill().await.unwrap();
                own.stop().await.unwrap();
                assert!(ip(&format!("address show to {text}")).contains(text));
                // A host that joins the cluster kills what it cannot tell, and waits for the end of it.
                assert_eq!(PartDriver::from(own).kill().await, Ok(ObservedState::Stopped));
            }
        });
    });
}

/// As systemd-networkd, NetworkManager and `ifup` do when they configure an interface anew.
#[test]
#[ignore = "needs root"]
fn an_address_that_another_program_removes_is_back_at_once() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                let own = address(&dir, text, prefix, None);
                assert!(own.start().await.is_ok());
                ip(&format!("address delete {text}/{prefix} dev own"));
                assert_eq!(own.status().await, ObservedState::Running, "nothing after it is started again");
                while !ip("address show dev own").contains(text) {
                    tokio::task::yield_now().await;
                }
                // The neighbour hears of it as of one that has moved.
                ip(&format!(
                    "-n {neighbour} neigh replace {text} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                while ip(&format!("-n {neighbour} neigh show {text}")).contains("02:00:00:00:00:99") {
                    tokio::task::yield_now().await;
                }
                own.stop().await.unwrap();
                assert_eq!(own.status().await, ObservedState::Stopped);
                assert!(!ip("address show dev own").contains(text));
            }
            // The host's own address comes first again: the host would else speak as the workload.
            let own = address(&dir, "10.0.0.50", 24, None);
            assert!(own.start().await.is_ok());
            ip("address flush dev own");
            ip("link set own down");
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert_eq!(own.status().await, ObservedState::Running);
            }
            assert!(!ip("address show dev own").contains("inet "));
            ip("address add 10.0.0.1/24 dev own");
            ip("link set own up");
            while !ip("address show dev own").contains("10.0.0.50/24 scope global secondary") {
                tokio::task::yield_now().await;
            }
            // As systemd-networkd does with `KeepConfiguration=`.
            ip("address delete 10.0.0.1/24 dev own");
            ip("address add 10.0.0.1/24 dev own");
            assert!(ip("address show dev own").contains("10.0.0.1/24 scope global secondary"));
            while !ip("address show dev own").contains("10.0.0.50/24 scope global secondary") {
                tokio::task::yield_now().await;
            }
            own.stop().await.unwrap();
        });
    });
}

/// SAFE-1: another host may have the address by then.
#[test]
#[ignore = "needs root"]
fn safe_1_an_address_is_added_again_only_with_a_quorum_and_never_after_a_stop() {
    on_a_cable(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let own = address(&dir, "10.0.0.50", 24, None);
            assert!(own.start().await.is_ok());
            own.host.options.quorum_deadline.set(0);
            ip("address delete 10.0.0.50/24 dev own");
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert!(!ip("address show dev own").contains("10.0.0.50"));
            }
            own.host.options.quorum_deadline.set(u64::MAX);
            while !ip("address show dev own").contains("10.0.0.50") {
                tokio::task::yield_now().await;
            }
            ip("address delete 10.0.0.50/24 dev own");
            own.kill().await.unwrap();
            assert_eq!(own.status().await, ObservedState::Stopped);
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert!(!ip("address show dev own").contains("10.0.0.50"));
            }
        });
    });
}

/// An IPv6 address that was added last is the first choice for what the host sends, unless it is deprecated.
#[test]
#[ignore = "needs root"]
fn a_host_does_not_speak_as_its_workload() {
    on_a_cable(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let source = || {
                ip("route get fd00::2").split("src ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
            };
            assert_eq!(source(), "fd00::1");
            let own = address(&dir, "fd00::50", 64, None);
            assert!(own.start().await.is_ok());
            assert_eq!(source(), "fd00::1");
            own.stop().await.unwrap();
        });
    });
}

#[test]
#[ignore = "needs root"]
fn the_interface_that_works_is_taken() {
    on_a_cable(|neighbour| {
        ip(&format!("link add second type veth peer name another netns {neighbour}"));
        ip("address add 10.0.0.3/24 dev second");
        let place =
            || interfaces::choose_interface(&address(&TempDir::new(), "10.0.0.50", 24, None).configured);
        assert_eq!(place().unwrap().name, "own");
        ip("link set second up");
        ip(&format!("-n {neighbour} link set another up"));
        ip("link set own down");
        while place().is_err() {}
        assert_eq!(place().unwrap().name, "second");
        ip("link set second down");
        assert!(place().unwrap_err().contains("the interfaces own and second are down or have no carrier"));
    });
}

/// A switch with ARP suppression, an access point with proxy ARP.
#[test]
#[ignore = "needs root"]
fn what_a_switch_says_of_a_host_that_does_not_have_the_address_is_no_obstacle() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                ip(&format!("-n {neighbour} address add {text}/{prefix} dev other nodad"));
                let own = address(&dir, text, prefix, None);
                let refused = async || match own.start().await {
                    Err(StartError::NotBegun(reason)) => reason,
                    _ => panic!("{text} was taken"),
                };
                assert!(refused().await.starts_with("another machine, with the MAC address "));
                let link = ip(&format!("-n {neighbour} -br link show other"));
                let mac = link.split_whitespace().nth(2).unwrap();
                let mac = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
                let host = NeighbourHost {
                    name: "c".to_owned(),
                    macs: vec![mac],
                    stray_addresses: vec![own.configured.ip],
                    is_off: false,
                };
                own.host.options.addresses.neighbours.set_hosts(vec![host.clone()]);
                assert!(refused().await.starts_with("host c, with the MAC address "));
                // Somebody has just added it there, and that host says so a moment later.
                let neighbours = own.host.options.addresses.neighbours.clone();
                neighbours.set_hosts(vec![NeighbourHost { stray_addresses: vec![], ..host.clone() }]);
                let (reason, ()) = tokio::join!(refused(), async {
                    tokio::time::sleep(PROBE_TIMEOUT * 2).await;
                    neighbours.set_hosts(vec![host.clone()]);
                });
                assert!(reason.starts_with("host c, with the MAC address "));
                neighbours.set_hosts(vec![NeighbourHost {
                    stray_addresses: vec![],
                    is_off: prefix == 24,
                    ..host
                }]);
                assert!(own.start().await.is_ok());
                while described(&dir, text).announced_ago_ms.is_none() {
                    tokio::task::yield_now().await;
                }
                assert!(own.host.options.addresses.problems.alarms().is_empty());
                own.stop().await.unwrap();
                ip(&format!("-n {neighbour} address delete {text}/{prefix} dev other"));
            }
        });
    });
}

/// As a bridge gets another one with a new port.
#[test]
#[ignore = "needs root"]
fn an_address_is_announced_by_the_mac_address_that_its_interface_has_now() {
    on_a_cable(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (text, prefix, mac) in
                [("10.0.0.50", 24, "02:00:00:00:00:77"), ("fd00::50", 64, "02:00:00:00:00:78")]
            {
                let own = address(&dir, text, prefix, None);
                assert!(own.start().await.is_ok());
                ip(&format!("link set own address {mac}"));
                ip(&format!(
                    "-n {neighbour} neigh replace {text} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                while !ip(&format!("-n {neighbour} neigh show {text}")).contains(mac) {
                    tokio::task::yield_now().await;
                }
                own.stop().await.unwrap();
            }
        });
    });
}

/// Linux deletes the other addresses of a network together with the first one.
#[test]
#[ignore = "needs root"]
fn an_address_goes_without_the_others_of_its_network() {
    on_a_cable(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let [one, two] = ["10.1.0.50", "10.1.0.51"].map(|text| address(&dir, text, 24, Some("own")));
            assert!(one.start().await.is_ok() && two.start().await.is_ok());
            one.stop().await.unwrap();
            assert_eq!(
                (one.status().await, two.status().await),
                (ObservedState::Stopped, ObservedState::Running)
            );
            two.stop().await.unwrap();
        });
    });
}
