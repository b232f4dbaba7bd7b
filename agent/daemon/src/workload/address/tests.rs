//! Tests the driver for virtual IP addresses against the real kernel. Each test creates two network
//! namespaces, one for the local host and one for a neighbour, and connects them with a veth pair.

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

/// Runs `test` on a thread in a new network namespace, and passes it the name of the neighbour's namespace.
/// The local end of the veth pair is named `own`, and the neighbour's end is named `other`.
fn with_test_network(test: impl FnOnce(&str) + Send) {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    let neighbour = format!("palisade-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
    std::thread::scope(|scope| {
        let test_thread = scope.spawn(|| {
            // SAFETY: `unshare` takes no pointers, and affects only this thread, which exits with the test.
            assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
            run_ip(&format!("netns add {neighbour}"));
            run_ip(&format!("link add own type veth peer name other netns {neighbour}"));
            for (netns_option, name, number) in [("", "own", 1), (&*format!("-n {neighbour} "), "other", 2)] {
                run_ip(&format!("{netns_option}link set {name} up"));
                run_ip(&format!("{netns_option}address add 10.0.0.{number}/24 dev {name}"));
                run_ip(&format!("{netns_option}address add fd00::{number}/64 dev {name} nodad"));
            }
            test(&neighbour);
        });
        let result = test_thread.join();
        run_ip(&format!("netns delete {neighbour}"));
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

fn run_ip(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn address_driver(dir: &TempDir, ip: &str, prefix: u8, interface: Option<&str>) -> AddressDriver {
    address_driver_with_quorum_until(u64::MAX, dir, ip, prefix, interface)
}

/// Creates a driver on a host whose quorum expires at `quorum_us`. The clock is fixed at 0.
fn address_driver_with_quorum_until(
    quorum_us: u64,
    dir: &TempDir,
    ip: &str,
    prefix: u8,
    interface: Option<&str>,
) -> AddressDriver {
    let configured = part::Address {
        ip: ip.parse().unwrap(),
        prefix_len: prefix,
        interface: interface.map(str::to_owned),
    };
    let quorum_deadline = SendDeadline::new(quorum_us, || 0);
    let options = WorkloadOptions { quorum_deadline, ..WorkloadOptions::new(dir.path().to_owned()) };
    AddressDriver {
        shared: Arc::new(SharedDriverState::new(options)),
        configured,
        conflict_probe: Mutex::default(),
        holder: Mutex::default(),
    }
}

#[test]
#[ignore = "needs root"]
fn an_address_is_added_announced_and_removed() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                // Give the neighbour a stale cache entry, which the announcement has to replace.
                run_ip(&format!(
                    "-n {neighbour} neigh replace {ip} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                let driver = address_driver(&dir, ip, prefix, None);
                assert_eq!(driver.status().await, ObservedState::Stopped);
                assert!(driver.start().await.is_ok());
                assert_eq!(driver.status().await, ObservedState::Running);
                assert!(address_status(&dir, ip).held_for_ms.is_some());
                while run_ip(&format!("-n {neighbour} neigh show {ip}")).contains("02:00:00:00:00:99") {
                    tokio::task::yield_now().await;
                }
                assert!(address_status(&dir, ip).announced_ago_ms.is_some());
                driver.kill().await.unwrap();
                assert_eq!(address_status(&dir, ip).held_for_ms, None);
                driver.stop().await.unwrap();
                assert_eq!(driver.status().await, ObservedState::Stopped);
            }
        });
    });
}

/// Returns the status of the address as `palisade status` would report it.
fn address_status(dir: &TempDir, ip: &str) -> AddressStatus {
    let mut status = crate::testing::agent::sample_status();
    let address =
        AddressStatus { ip: ip.parse().unwrap(), site: None, held_for_ms: None, announced_ago_ms: None };
    status.workloads[0].addresses = vec![address];
    add_address_status(&mut status, dir.path());
    status.workloads[0].addresses.remove(0)
}

/// SAFE-1: a host may freeze after being told to start a workload, and resume when another host already has
/// the address.
#[test]
#[ignore = "needs root"]
fn safe_1_a_host_without_a_quorum_takes_no_address() {
    with_test_network(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let driver = address_driver_with_quorum_until(0, &dir, "10.0.0.50", 24, None);
            assert!(
                matches!(driver.start().await, Err(StartError::NotBegun(reason)) if reason.contains("lost quorum"))
            );
            assert_eq!(driver.status().await, ObservedState::Stopped);
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_that_another_machine_has_is_not_taken() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                run_ip(&format!("-n {neighbour} address add {ip}/{prefix} dev other nodad"));
                let driver = address_driver(&dir, ip, prefix, None);
                let Err(StartError::NotBegun(reason)) = driver.start().await else {
                    panic!("{ip} was added despite the conflict")
                };
                assert!(reason.starts_with("another machine, with the MAC address "), "{reason}");
                assert_eq!(driver.status().await, ObservedState::Stopped);
                // The conflict probe may run ahead of time, while earlier parts start. Its result is only
                // trusted while it is recent.
                let set_probe_result = |probed_at_ms| {
                    let chosen = interfaces::choose_interface(&driver.configured);
                    let probe_task = tokio::spawn(async move {
                        chosen.map(|interface| UnclaimedAddress { interface, probed_at_ms })
                    });
                    *lock(&driver.conflict_probe) = Some(AddressProbe(probe_task));
                };
                set_probe_result(0);
                assert!(matches!(driver.start().await, Err(StartError::NotBegun(_))));
                set_probe_result(boottime_ms());
                assert!(driver.start().await.is_ok());
                driver.stop().await.unwrap();
            }
            for (ip, interface, expected) in [
                ("192.168.7.7", None, "no interface of this host has an address in the network"),
                ("10.0.0.60", Some("br9"), "this host has no interface br9"),
                ("10.0.0.60", Some("lo"), "is down or has no carrier"),
            ] {
                let Err(StartError::NotBegun(reason)) = address_driver(&dir, ip, 24, interface).start().await
                else {
                    panic!("{ip} was added without a usable interface")
                };
                assert!(reason.contains(expected), "{reason}");
            }
            let [inside, outside] = ["10.0.0.60", "192.168.7.7"]
                .map(|ip| wrong_interface_reason(&address_driver(&dir, ip, 24, Some("own")).configured));
            assert_eq!(inside, None);
            assert!(outside.unwrap().contains("outside the network of its interface own (10.0.0.1/24)"));
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_is_tracked_when_its_interface_is_renamed_or_unplugged() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let driver = address_driver(&dir, "10.0.0.50", 24, Some("own"));
            assert!(driver.start().await.is_ok());
            for change in ["own down", "own name new", "new up"] {
                run_ip(&format!("link set {change}"));
            }
            assert_eq!(driver.status().await, ObservedState::Running);
            let problems = driver.shared.options.addresses.problems.clone();
            for (link_state, expect_alarm) in [("down", true), ("up", false)] {
                run_ip(&format!("-n {neighbour} link set other {link_state}"));
                while problems.alarms().is_empty() == expect_alarm {
                    assert_eq!(driver.status().await, ObservedState::Running);
                }
            }
            driver.stop().await.unwrap();
            assert!(!run_ip("address show").contains("10.0.0.50"));
            assert!(
                matches!(driver.can_start(), CanStart::No(reason) if reason.contains("this host has no interface own"))
            );
        });
    });
}

/// If two machines have the address, clients may reach either of them.
#[test]
#[ignore = "needs root"]
fn an_alarm_is_raised_if_another_machine_takes_the_address_later() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        // The neighbour also acts as a switch, to which this host is connected through two interfaces.
        run_ip(&format!("link add second type veth peer name another netns {neighbour}"));
        run_ip("link set second up");
        run_ip(&format!("-n {neighbour} link add switch type bridge"));
        for port in ["other", "another"] {
            run_ip(&format!("-n {neighbour} link set {port} master switch up"));
        }
        run_ip(&format!("-n {neighbour} link set switch up"));
        // The kernel may take a second to see that the cable is plugged in.
        while !run_ip(&format!("-n {neighbour} link show another")).contains("state UP") {}
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                let driver = address_driver(&dir, ip, prefix, Some("own"));
                let problems = driver.shared.options.addresses.problems.clone();
                assert!(driver.start().await.is_ok());
                // Both local interfaces answer for the address, which must not count as a conflict.
                let interface = interfaces::find_by_address(driver.configured.ip).unwrap().unwrap();
                let neighbours = &driver.shared.options.addresses.neighbours;
                let socket = open_packet_socket(
                    &interface,
                    driver.configured.ip,
                    neighbours.macs_of_powered_off_hosts(),
                )
                .unwrap()
                .unwrap();
                assert_eq!(socket.find_other_owner(PROBE_TIMEOUT).await.unwrap(), None);
                run_ip(&format!("-n {neighbour} address add {ip}/{prefix} dev switch nodad"));
                while problems.alarms().is_empty() {
                    tokio::time::sleep(PROBE_TIMEOUT).await;
                }
                assert!(problems.alarms()[0].1.contains(&format!("also uses the virtual IP {ip}")));
                driver.kill().await.unwrap();
                assert!(problems.alarms().is_empty());
            }
        });
    });
}

/// If the host's own address is configured by mistake, removing it would cut the host off from its network.
#[test]
#[ignore = "needs root"]
fn an_address_that_the_agent_has_not_added_is_never_removed() {
    with_test_network(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.1", 24), ("fd00::1", 64)] {
                let driver = address_driver(&dir, ip, prefix, Some("own"));
                assert!(
                    matches!(driver.status().await, ObservedState::Unknown { reason } if reason.contains("already has the address"))
                );
                assert!(matches!(driver.start().await, Err(StartError::NotBegun(_))));
                driver.kill().await.unwrap();
                driver.stop().await.unwrap();
                assert!(run_ip(&format!("address show to {ip}")).contains(ip));
                // A host that joins the cluster kills workloads in an unknown state and waits for them to
                // stop, so the kill has to report success.
                assert_eq!(PartDriver::from(driver).kill().await, Ok(ObservedState::Stopped));
            }
        });
    });
}

/// systemd-networkd, NetworkManager and `ifup` remove addresses when they reconfigure an interface.
#[test]
#[ignore = "needs root"]
fn an_address_removed_by_another_program_is_restored() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                let driver = address_driver(&dir, ip, prefix, None);
                assert!(driver.start().await.is_ok());
                run_ip(&format!("address delete {ip}/{prefix} dev own"));
                assert_eq!(
                    driver.status().await,
                    ObservedState::Running,
                    "the address must keep counting as running, or later parts would be restarted"
                );
                while !run_ip("address show dev own").contains(ip) {
                    tokio::task::yield_now().await;
                }
                // The restored address is announced to the neighbour, just as after a failover.
                run_ip(&format!(
                    "-n {neighbour} neigh replace {ip} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                while run_ip(&format!("-n {neighbour} neigh show {ip}")).contains("02:00:00:00:00:99") {
                    tokio::task::yield_now().await;
                }
                driver.stop().await.unwrap();
                assert_eq!(driver.status().await, ObservedState::Stopped);
                assert!(!run_ip("address show dev own").contains(ip));
            }
            // The host's own address must become the primary address again. Otherwise the host would send its
            // traffic from the workload's address.
            let driver = address_driver(&dir, "10.0.0.50", 24, None);
            assert!(driver.start().await.is_ok());
            run_ip("address flush dev own");
            run_ip("link set own down");
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert_eq!(driver.status().await, ObservedState::Running);
            }
            assert!(!run_ip("address show dev own").contains("inet "));
            run_ip("address add 10.0.0.1/24 dev own");
            run_ip("link set own up");
            while !run_ip("address show dev own").contains("10.0.0.50/24 scope global secondary") {
                tokio::task::yield_now().await;
            }
            // With `KeepConfiguration=`, systemd-networkd removes and re-adds only the host's own address.
            run_ip("address delete 10.0.0.1/24 dev own");
            run_ip("address add 10.0.0.1/24 dev own");
            assert!(run_ip("address show dev own").contains("10.0.0.1/24 scope global secondary"));
            while !run_ip("address show dev own").contains("10.0.0.50/24 scope global secondary") {
                tokio::task::yield_now().await;
            }
            driver.stop().await.unwrap();
        });
    });
}

/// SAFE-1: after a loss of quorum or a stop, another host may already have the address.
#[test]
#[ignore = "needs root"]
fn safe_1_an_address_is_not_restored_without_quorum_or_after_a_stop() {
    with_test_network(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let driver = address_driver(&dir, "10.0.0.50", 24, None);
            assert!(driver.start().await.is_ok());
            driver.shared.options.quorum_deadline.set(0);
            run_ip("address delete 10.0.0.50/24 dev own");
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert!(!run_ip("address show dev own").contains("10.0.0.50"));
            }
            driver.shared.options.quorum_deadline.set(u64::MAX);
            while !run_ip("address show dev own").contains("10.0.0.50") {
                tokio::task::yield_now().await;
            }
            run_ip("address delete 10.0.0.50/24 dev own");
            driver.kill().await.unwrap();
            assert_eq!(driver.status().await, ObservedState::Stopped);
            for _ in 0..100 {
                tokio::task::yield_now().await;
                assert!(!run_ip("address show dev own").contains("10.0.0.50"));
            }
        });
    });
}

/// Linux prefers the most recently added IPv6 address as the source address, unless it is marked as
/// deprecated.
#[test]
#[ignore = "needs root"]
fn the_workload_address_is_not_used_as_the_source_address() {
    with_test_network(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let source = || {
                run_ip("route get fd00::2")
                    .split("src ")
                    .nth(1)
                    .unwrap()
                    .split(' ')
                    .next()
                    .unwrap()
                    .to_owned()
            };
            assert_eq!(source(), "fd00::1");
            let driver = address_driver(&dir, "fd00::50", 64, None);
            assert!(driver.start().await.is_ok());
            assert_eq!(source(), "fd00::1");
            driver.stop().await.unwrap();
        });
    });
}

#[test]
#[ignore = "needs root"]
fn an_interface_with_a_carrier_is_chosen() {
    with_test_network(|neighbour| {
        run_ip(&format!("link add second type veth peer name another netns {neighbour}"));
        run_ip("address add 10.0.0.3/24 dev second");
        let choose_interface = || {
            interfaces::choose_interface(&address_driver(&TempDir::new(), "10.0.0.50", 24, None).configured)
        };
        assert_eq!(choose_interface().unwrap().name, "own");
        run_ip("link set second up");
        run_ip(&format!("-n {neighbour} link set another up"));
        run_ip("link set own down");
        while choose_interface().is_err() {}
        assert_eq!(choose_interface().unwrap().name, "second");
        run_ip("link set second down");
        assert!(
            choose_interface()
                .unwrap_err()
                .contains("the interfaces own and second are down or have no carrier")
        );
    });
}

/// A switch with ARP suppression, or an access point with proxy ARP, may keep answering on behalf of a
/// cluster host that no longer has the address.
#[test]
#[ignore = "needs root"]
fn a_proxy_reply_for_a_host_without_the_address_is_not_a_conflict() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix) in [("10.0.0.50", 24), ("fd00::50", 64)] {
                run_ip(&format!("-n {neighbour} address add {ip}/{prefix} dev other nodad"));
                let driver = address_driver(&dir, ip, prefix, None);
                let refusal_reason = async || match driver.start().await {
                    Err(StartError::NotBegun(reason)) => reason,
                    _ => panic!("{ip} was added despite the conflict"),
                };
                assert!(refusal_reason().await.starts_with("another machine, with the MAC address "));
                let link = run_ip(&format!("-n {neighbour} -br link show other"));
                let mac = link.split_whitespace().nth(2).unwrap();
                let mac = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
                let host = NeighbourHost {
                    name: "c".to_owned(),
                    macs: vec![mac],
                    stray_addresses: vec![driver.configured.ip],
                    is_off: false,
                };
                driver.shared.options.addresses.neighbours.set_hosts(vec![host.clone()]);
                assert!(refusal_reason().await.starts_with("host c, with the MAC address "));
                // The address has just been added on host c, which only reports it a moment later.
                let neighbours = driver.shared.options.addresses.neighbours.clone();
                neighbours.set_hosts(vec![NeighbourHost { stray_addresses: vec![], ..host.clone() }]);
                let (reason, ()) = tokio::join!(refusal_reason(), async {
                    tokio::time::sleep(PROBE_TIMEOUT * 2).await;
                    neighbours.set_hosts(vec![host.clone()]);
                });
                assert!(reason.starts_with("host c, with the MAC address "));
                neighbours.set_hosts(vec![NeighbourHost {
                    stray_addresses: vec![],
                    is_off: prefix == 24,
                    ..host
                }]);
                assert!(driver.start().await.is_ok());
                while address_status(&dir, ip).announced_ago_ms.is_none() {
                    tokio::task::yield_now().await;
                }
                assert!(driver.shared.options.addresses.problems.alarms().is_empty());
                driver.stop().await.unwrap();
                run_ip(&format!("-n {neighbour} address delete {ip}/{prefix} dev other"));
            }
        });
    });
}

/// The MAC address of a bridge can change when a port is added.
#[test]
#[ignore = "needs root"]
fn announcements_use_the_current_mac_address() {
    with_test_network(|neighbour| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            for (ip, prefix, mac) in
                [("10.0.0.50", 24, "02:00:00:00:00:77"), ("fd00::50", 64, "02:00:00:00:00:78")]
            {
                let driver = address_driver(&dir, ip, prefix, None);
                assert!(driver.start().await.is_ok());
                run_ip(&format!("link set own address {mac}"));
                run_ip(&format!(
                    "-n {neighbour} neigh replace {ip} lladdr 02:00:00:00:00:99 dev other nud reachable"
                ));
                while !run_ip(&format!("-n {neighbour} neigh show {ip}")).contains(mac) {
                    tokio::task::yield_now().await;
                }
                driver.stop().await.unwrap();
            }
        });
    });
}

/// By default, Linux deletes the secondary addresses of a subnet together with the primary one.
#[test]
#[ignore = "needs root"]
fn removing_an_address_keeps_the_others_in_its_subnet() {
    with_test_network(|_| {
        let dir = TempDir::new();
        crate::testing::run_async(async {
            let [primary, secondary] =
                ["10.1.0.50", "10.1.0.51"].map(|ip| address_driver(&dir, ip, 24, Some("own")));
            assert!(primary.start().await.is_ok() && secondary.start().await.is_ok());
            primary.stop().await.unwrap();
            assert_eq!(
                (primary.status().await, secondary.status().await),
                (ObservedState::Stopped, ObservedState::Running)
            );
            secondary.stop().await.unwrap();
        });
    });
}
