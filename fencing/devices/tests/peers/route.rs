//! Tests the driver that isolates a host with unreachable routes, using a real SSH login and real packets.
//!
//! The tests use a virtual network (see [`enforcing`]), in which the driver blocks the addresses of one host,
//! the *victim*, at a gateway. The driver adds the routes to table 7700, which a routing rule with priority
//! 10 selects. For this driver, "off" means that the addresses are blocked.

use crate::enforcing;
use crate::outcome::quorum_lost_after;

use enforcing::points::{lab_with_rp_filter, route_driver};
use enforcing::{
    BLOCKED_TIMEOUT, DELIVERY_TIMEOUT, TcpFlow, datagram_arrives, datagram_is_blocked, read_state, run,
    tos_datagram_arrives,
};
use palisade_devices::FenceDriver as _;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn off_blocks_only_the_victim_and_on_unblocks_it() {
    for rp_filter_mode in [1, 2] {
        let lab = lab_with_rp_filter(rp_filter_mode);
        let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
        let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await
        else {
            panic!("the path check did not succeed")
        };
        assert_eq!(verified.identity.0, "root@10.9.0.2:2222 for 10.0.0.2");
        assert_eq!((verified.may_fence, verified.reading), (true, DeviceReading::On));
        let mut flows = [
            TcpFlow::new(&lab, "10.0.0.2:0", &lab.gateway, "10.0.0.1:700"),
            TcpFlow::new(&lab, "10.0.0.2:0", &lab.remote, "10.1.0.2:700"),
        ];
        let mut neighbour = TcpFlow::new(&lab, "10.0.0.3:0", &lab.gateway, "10.0.0.1:701");
        assert!(flows.iter_mut().all(TcpFlow::arrives) && neighbour.arrives());

        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(read_state(&mut device).await, DeviceReading::Off);
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
        assert!(flows.iter_mut().all(TcpFlow::is_blocked), "established connections must be blocked too");
        assert!(neighbour.arrives());
        for (victim, peer, victim_address, peer_address) in [
            (&lab.victim, &lab.gateway, "10.0.0.2:900", "10.0.0.1:900"),
            (&lab.victim, &lab.remote, "10.0.0.2:900", "10.1.0.2:900"),
        ] {
            assert!(
                datagram_is_blocked(victim, victim_address, peer, peer_address),
                "traffic from the victim must be blocked"
            );
            assert!(
                datagram_is_blocked(peer, peer_address, victim, victim_address),
                "traffic to the victim must be blocked"
            );
        }

        // A second driver blocks and unblocks a neighbouring host in the same table. The victim must stay
        // blocked.
        let mut neighbour_device = route_driver(&lab.ssh_settings(), &["10.0.0.3"]);
        assert_eq!(run(&mut neighbour_device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(read_state(&mut neighbour_device).await, DeviceReading::Off);
        assert!(neighbour.is_blocked());
        assert_eq!(run(&mut neighbour_device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            (read_state(&mut neighbour_device).await, read_state(&mut device).await),
            (DeviceReading::On, DeviceReading::Off)
        );

        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(read_state(&mut device).await, DeviceReading::On);
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
        assert!(flows.iter_mut().all(TcpFlow::resumes) && neighbour.resumes());
    }
}

/// SAFE-4: routes only block packets to the victim. Without reverse path filtering, packets from the victim
/// still arrive.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_off_requires_reverse_path_filtering() {
    let lab = lab_with_rp_filter(1);
    let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
    assert!(datagram_arrives(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(datagram_is_blocked(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"));
    lab.gateway.sh(
        "echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter; echo 0 >/proc/sys/net/ipv4/conf/victim/rp_filter",
    );
    assert!(
        datagram_arrives(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"),
        "without rp_filter, the victim's traffic should bypass the block"
    );
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut device, command).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.contains("interface victim of the ")),
            "{failure}"
        );
    }
    // Removing the block does not depend on reverse path filtering.
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
}

/// SAFE-4: each of these manual changes could let traffic through, so the driver must not report "off". An
/// off command repairs the driver's own routes and rule, but fails if a foreign rule takes precedence.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_off_is_not_reported_with_manually_changed_routes() {
    let lab = lab_with_rp_filter(1);
    let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2", "10.0.0.3"]);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    for (change, expected) in [
        ("ip route del 10.0.0.3/32 table 7700", DeviceReading::Unknown),
        ("ip route replace 10.0.0.3/32 dev victim table 7700 proto 77", DeviceReading::Unknown),
        ("ip rule del priority 10", DeviceReading::Unknown),
        ("ip route flush table 7700", DeviceReading::On),
    ] {
        lab.gateway.sh(change);
        assert_eq!(read_state(&mut device).await, expected, "{change}");
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{change}");
        assert_eq!(read_state(&mut device).await, DeviceReading::Off, "{change}");
    }
    lab.gateway.sh("ip rule add priority 5 lookup main");
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("overrides Palisade's")),
        "{failure}"
    );
    lab.gateway.sh("ip rule del priority 5; ip route add 10.0.0.2/32 dev victim tos 0x10 table 7700");
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
}

/// SAFE-4: `ip route get` shows only the route for the default type of service (TOS). An earlier rule for
/// another TOS can let packets through without affecting that lookup. A rule is earlier if it has a lower
/// priority number, or has the same number and was added first.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_off_is_not_reported_with_earlier_rule_for_one_type_of_service() {
    for priority in [5, 10] {
        let lab = lab_with_rp_filter(1);
        let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
        let tos_arrives = |timeout| {
            tos_datagram_arrives(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900", timeout)
        };
        // Sending a datagram now also fills the victim's ARP cache. The rest of the test needs that cache
        // entry, because the gateway ignores the victim's ARP requests while the victim is blocked.
        assert!(tos_arrives(DELIVERY_TIMEOUT));
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert!(!tos_arrives(BLOCKED_TIMEOUT));
        assert_eq!(read_state(&mut device).await, DeviceReading::Off);
        lab.gateway.sh(&format!(
            "ip rule del priority 10; ip rule add priority {priority} tos 0x08 lookup main
             ip rule add priority 10 lookup 7700"
        ));
        assert!(datagram_is_blocked(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"));
        assert!(tos_arrives(DELIVERY_TIMEOUT), "traffic with this type of service should bypass the block");
        assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.contains("overrides Palisade's")),
            "{failure}"
        );
        // A rule for one type of service is harmless when it comes after the driver's rule.
        lab.gateway.sh(&format!(
            "ip rule del priority {priority} tos 0x08; ip rule add priority 11 tos 0x08 lookup main"
        ));
        assert!(!tos_arrives(BLOCKED_TIMEOUT));
        assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    }
}

/// SAFE-4: an unreachable route for a single type of service (TOS) does not match other packets, which then
/// fall through to the main table.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_off_is_not_reported_with_route_for_only_one_type_of_service() {
    let lab = lab_with_rp_filter(1);
    let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
    let tos_arrives =
        |timeout| tos_datagram_arrives(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900", timeout);
    assert!(tos_arrives(DELIVERY_TIMEOUT));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(!tos_arrives(BLOCKED_TIMEOUT));
    lab.gateway.sh(
        "ip route del 10.0.0.2/32 table 7700; ip route add unreachable 10.0.0.2/32 tos 0x10 table 7700 proto 77
         ip route add unreachable 10.0.0.2/32; ip route add 10.0.0.2/32 dev victim tos 0x08",
    );
    assert!(datagram_is_blocked(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"));
    assert!(tos_arrives(DELIVERY_TIMEOUT), "traffic with this type of service should bypass the block");
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(!tos_arrives(BLOCKED_TIMEOUT));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    // An on command removes all routes for the address from the driver's table.
    lab.gateway.sh("ip route add unreachable 10.0.0.2/32 tos 0x10 table 7700");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(lab.gateway.sh("ip route show table 7700"), "");
}

/// SAFE-2: the quorum is lost either before the command starts, or right before it is sent.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_2_command_without_a_quorum_changes_nothing() {
    let lab = lab_with_rp_filter(1);
    let mut device = route_driver(&lab.ssh_settings(), &["10.0.0.2"]);
    for checks in [0, 1] {
        assert_eq!(
            device.run(DeviceCommand::Off, quorum_lost_after(checks)).await,
            Err(DeviceError::Cancelled),
            "quorum lost after {checks} checks"
        );
        assert_eq!(read_state(&mut device).await, DeviceReading::On);
    }
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::On, quorum_lost_after(1)).await, Err(DeviceError::Cancelled));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
}
