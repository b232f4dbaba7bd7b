//! Tests the driver that isolates a host with nftables, using a real SSH login and real packets.
//!
//! The tests use a virtual network (see [`enforcing`]), in which the driver blocks the addresses of one host,
//! the *victim*, at a gateway. For this driver, "off" means that the addresses are blocked.

use crate::enforcing;
use crate::outcome::quorum_lost_after;

use enforcing::points::{local_nft_driver, nft_driver};
use enforcing::{
    BLOCKED_TIMEOUT, DELIVERY_TIMEOUT, Lab, TcpFlow, datagram_arrives, datagram_arrives_via,
    datagram_is_blocked, read_state, run,
};
use palisade_devices::FenceDriver as _;
use palisade_devices::nft::NftDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};

fn victim_driver(lab: &Lab) -> NftDriver {
    nft_driver(&lab.ssh_settings(), &["10.0.0.2", "fd00::2"])
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn off_blocks_only_the_victim_and_on_unblocks_it() {
    let lab = Lab::new();
    let mut device = victim_driver(&lab);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(verified.identity.0, "root@10.9.0.2:2222 for 10.0.0.2, fd00::2");
    assert_eq!((verified.may_fence, verified.reading), (true, DeviceReading::On));
    let mut flows = [
        TcpFlow::new(&lab, "10.0.0.2:0", &lab.gateway, "10.0.0.1:700"),
        TcpFlow::new(&lab, "10.0.0.2:0", &lab.remote, "10.1.0.2:700"),
        TcpFlow::new(&lab, "[fd00::2]:0", &lab.gateway, "[fd00::1]:700"),
        TcpFlow::new(&lab, "[fd00::2]:0", &lab.remote, "[fd01::2]:700"),
    ];
    let mut neighbour = TcpFlow::new(&lab, "10.0.0.3:0", &lab.gateway, "10.0.0.1:701");
    assert!(flows.iter_mut().all(TcpFlow::arrives) && neighbour.arrives());

    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert!(flows.iter_mut().all(TcpFlow::is_blocked), "established connections must be blocked too");
    assert!(neighbour.arrives());
    for (victim, host) in [("10.0.0.2:900", "10.0.0.1:900"), ("[fd00::2]:900", "[fd00::1]:900")] {
        assert!(
            datagram_is_blocked(&lab.victim, victim, &lab.gateway, host),
            "traffic from the victim must be blocked"
        );
        assert!(
            datagram_is_blocked(&lab.gateway, host, &lab.victim, victim),
            "traffic to the victim must be blocked"
        );
    }
    assert!(
        datagram_is_blocked(&lab.victim, "10.0.0.2:900", &lab.remote, "10.1.0.2:900"),
        "forwarded traffic from the victim must be blocked"
    );
    assert!(
        datagram_is_blocked(&lab.remote, "10.1.0.2:900", &lab.victim, "10.0.0.2:900"),
        "forwarded traffic to the victim must be blocked"
    );

    // A second driver blocks and unblocks a neighbouring host in the same table. The victim must stay
    // blocked.
    let mut neighbour_device = nft_driver(&lab.ssh_settings(), &["10.0.0.3"]);
    assert_eq!(read_state(&mut neighbour_device).await, DeviceReading::On);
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

/// The gateway forwards a service address to the victim with DNAT. The block must cover this traffic too.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn block_also_applies_to_translated_addresses() {
    let lab = Lab::new();
    lab.gateway.sh(
        "nft 'add table ip nat; add chain ip nat pre { type nat hook prerouting priority -100; };
              add chain ip nat out { type nat hook output priority -100; };
              add rule ip nat pre ip daddr 10.1.0.9 dnat to 10.0.0.2; add rule ip nat out ip daddr 10.1.0.9 dnat to 10.0.0.2'",
    );
    lab.remote.sh("ip route add 10.1.0.9 via 10.1.0.1");
    let mut device = victim_driver(&lab);
    let arrives_via_nat = |timeout| {
        [&lab.remote, &lab.gateway].map(|from| {
            datagram_arrives_via(from, "0.0.0.0:0", &lab.victim, "10.0.0.2:900", "10.1.0.9:900", timeout)
        })
    };
    assert_eq!(arrives_via_nat(DELIVERY_TIMEOUT), [true, true]);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(arrives_via_nat(BLOCKED_TIMEOUT), [false, false]);
}

/// SAFE-4: each of these manual changes lets some traffic through, so the driver must not report "off". An
/// off command repairs the table.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_off_is_not_reported_with_manually_changed_table() {
    let lab = Lab::new();
    let mut device = victim_driver(&lab);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    for (change, expected) in [
        ("nft delete element inet palisade cut6 '{ fd00::2 }'", DeviceReading::Unknown),
        ("nft flush chain inet palisade forward", DeviceReading::Unknown),
        ("nft insert rule inet palisade input accept", DeviceReading::Unknown),
        ("nft 'add table inet palisade { flags dormant; }'", DeviceReading::Unknown),
        ("nft 'flush chain inet palisade output; delete chain inet palisade output'", DeviceReading::Unknown),
        ("nft delete table inet palisade", DeviceReading::On),
    ] {
        lab.gateway.sh(change);
        assert_eq!(read_state(&mut device).await, expected, "{change}");
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{change}");
        assert_eq!(read_state(&mut device).await, DeviceReading::Off, "{change}");
    }
    // If a set has the wrong type, the whole nftables transaction fails.
    lab.gateway.sh("nft 'delete table inet palisade; add table inet palisade; add set inet palisade cut4 { type inet_service; }'");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("may have taken effect")),
        "{failure}"
    );
    assert_ne!(read_state(&mut device).await, DeviceReading::Off);
    assert!(datagram_arrives(&lab.victim, "10.0.0.2:900", &lab.gateway, "10.0.0.1:900"));
}

/// SAFE-2: the quorum is lost either before the command starts, or right before it is sent.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_2_command_without_a_quorum_changes_nothing() {
    let lab = Lab::new();
    let mut device = victim_driver(&lab);
    for (command, before, checks) in [
        (DeviceCommand::Off, DeviceReading::On, 0),
        (DeviceCommand::Off, DeviceReading::On, 1),
        (DeviceCommand::On, DeviceReading::Off, 1),
    ] {
        if before == DeviceReading::Off {
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        }
        assert_eq!(
            device.run(command, quorum_lost_after(checks)).await,
            Err(DeviceError::Cancelled),
            "quorum lost after {checks} checks"
        );
        assert_eq!(read_state(&mut device).await, before);
    }
}

/// Runs `command` with a driver on the gateway itself, without SSH. In this setup the victim is a cluster
/// peer, which exchanges heartbeats with the gateway on port 7411.
fn run_on_gateway(lab: &Lab, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    lab.gateway.run_inside(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { run(&mut local_nft_driver(&["10.0.0.2", "fd00::2"]), command).await })
    })
}

/// The test flushes the ARP and IPv6 neighbour caches, so heartbeats pass only if the block also lets address
/// resolution through.
#[test]
#[ignore = "needs root, openssh-server and nftables"]
fn local_block_lets_only_heartbeats_through() {
    let lab = Lab::new();
    let Ok(DeviceResponse::PathVerified(verified)) = run_on_gateway(&lab, DeviceCommand::VerifyPath) else {
        panic!("the path check did not succeed")
    };
    assert_eq!(
        (verified.identity.0.as_str(), verified.reading),
        ("this host for 10.0.0.2, fd00::2", DeviceReading::On)
    );
    let mut flows = [
        TcpFlow::new(&lab, "10.0.0.2:0", &lab.gateway, "10.0.0.1:700"),
        TcpFlow::new(&lab, "[fd00::2]:0", &lab.gateway, "[fd00::1]:700"),
        TcpFlow::new(&lab, "10.0.0.2:0", &lab.remote, "10.1.0.2:7411"),
    ];
    let mut neighbour = TcpFlow::new(&lab, "10.0.0.3:0", &lab.gateway, "10.0.0.1:701");
    assert!(flows.iter_mut().all(TcpFlow::arrives) && neighbour.arrives());

    assert_eq!(run_on_gateway(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged));
    assert_eq!(run_on_gateway(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert_eq!(run_on_gateway(&lab, DeviceCommand::Off), Ok(DeviceResponse::AlreadyInState));
    assert!(flows.iter_mut().all(TcpFlow::is_blocked) && neighbour.arrives());
    for namespace in [&lab.gateway, &lab.victim] {
        namespace.sh("ip neigh flush all; ip -6 neigh flush all");
    }
    for (victim, host) in [("10.0.0.2", "10.0.0.1"), ("[fd00::2]", "[fd00::1]")] {
        let with_port = |host: &str, port: u16| format!("{host}:{port}");
        assert!(
            datagram_arrives(&lab.victim, &with_port(victim, 7411), &lab.gateway, &with_port(host, 7411)),
            "traffic from {victim} on the exempt port must pass"
        );
        assert!(
            datagram_arrives(&lab.gateway, &with_port(host, 7411), &lab.victim, &with_port(victim, 7411)),
            "traffic to {victim} on the exempt port must pass"
        );
        assert!(
            datagram_is_blocked(&lab.victim, &with_port(victim, 7411), &lab.gateway, &with_port(host, 7412)),
            "traffic to another port must be blocked"
        );
        assert!(
            datagram_is_blocked(&lab.gateway, &with_port(host, 7412), &lab.victim, &with_port(victim, 7411)),
            "traffic from another port must be blocked"
        );
    }
    assert!(
        datagram_is_blocked(&lab.victim, "10.0.0.2:7411", &lab.remote, "10.1.0.2:7411"),
        "forwarded traffic from the victim must be blocked"
    );

    // SAFE-4: the table does not count as "off" if it has an additional exception, or if rules are missing.
    for change in [
        "nft insert rule inet palisade input udp dport 2049 accept",
        "nft insert rule inet palisade forward udp dport 7411 accept",
        "nft flush chain inet palisade output",
    ] {
        lab.gateway.sh(change);
        assert_eq!(
            run_on_gateway(&lab, DeviceCommand::Read),
            Ok(DeviceResponse::Reading(DeviceReading::Unknown)),
            "{change}"
        );
        assert_eq!(run_on_gateway(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged), "{change}");
        assert_eq!(
            run_on_gateway(&lab, DeviceCommand::Read),
            Ok(DeviceResponse::Reading(DeviceReading::Off)),
            "{change}"
        );
    }
    lab.gateway.sh("nft flush ruleset");
    assert_eq!(run_on_gateway(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(run_on_gateway(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged));
    assert_eq!(run_on_gateway(&lab, DeviceCommand::On), Ok(DeviceResponse::Acknowledged));
    assert_eq!(run_on_gateway(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert!(neighbour.arrives());
    for (victim, host) in [("10.0.0.2:900", "10.0.0.1:900"), ("[fd00::2]:900", "[fd00::1]:900")] {
        assert!(datagram_arrives(&lab.victim, victim, &lab.gateway, host));
    }
}
