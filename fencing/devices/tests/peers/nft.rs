//! Addresses cut off by nftables, over a real ssh login, with real packets.
#![allow(clippy::unwrap_used, clippy::panic, reason = "clippy knows a test only inside #[test]")]

use crate::enforcing;

use enforcing::points::{nft, wall};
use enforcing::{FLOWS, Flow, Lab, STOPPED, datagram, datagram_by, holds_for, no_datagram, reads, run};
use palisade_devices::FenceDriver as _;
use palisade_devices::nft::NftDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};

fn victims(lab: &Lab) -> NftDriver {
    nft(&lab.ssh(), &["10.0.0.2", "fd00::2"])
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn packets_stop_and_flow_again_and_a_neighbour_is_left_alone() {
    let lab = Lab::new();
    let mut device = victims(&lab);
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert_eq!(proven.identity.0, "root@10.9.0.2:2222 for 10.0.0.2, fd00::2");
    assert_eq!((proven.may_fence, proven.reading), (true, DeviceReading::On));
    let mut flows = [
        Flow::new(&lab, "10.0.0.2:0", &lab.host, "10.0.0.1:700"),
        Flow::new(&lab, "10.0.0.2:0", &lab.behind, "10.1.0.2:700"),
        Flow::new(&lab, "[fd00::2]:0", &lab.host, "[fd00::1]:700"),
        Flow::new(&lab, "[fd00::2]:0", &lab.behind, "[fd01::2]:700"),
    ];
    let mut neighbour = Flow::new(&lab, "10.0.0.3:0", &lab.host, "10.0.0.1:701");
    assert!(flows.iter_mut().all(Flow::arrives) && neighbour.arrives());

    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert!(flows.iter_mut().all(Flow::is_stopped), "an established flow is cut as well");
    assert!(neighbour.arrives());
    for (victim, host) in [("10.0.0.2:900", "10.0.0.1:900"), ("[fd00::2]:900", "[fd00::1]:900")] {
        assert!(no_datagram(&lab.victim, victim, &lab.host, host), "in");
        assert!(no_datagram(&lab.host, host, &lab.victim, victim), "out");
    }
    assert!(no_datagram(&lab.victim, "10.0.0.2:900", &lab.behind, "10.1.0.2:900"), "through");
    assert!(no_datagram(&lab.behind, "10.1.0.2:900", &lab.victim, "10.0.0.2:900"), "and back");

    // Somebody else's cut comes and goes in the same table.
    let mut other = nft(&lab.ssh(), &["10.0.0.3"]);
    assert_eq!(reads(&mut other).await, DeviceReading::On);
    assert_eq!(run(&mut other, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut other).await, DeviceReading::Off);
    assert!(neighbour.is_stopped());
    assert_eq!(run(&mut other, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!((reads(&mut other).await, reads(&mut device).await), (DeviceReading::On, DeviceReading::Off));

    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert!(flows.iter_mut().all(Flow::resumes) && neighbour.resumes());
}

/// Also behind an address that is translated: a service that the host forwards to its victim.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn a_translated_address_is_no_way_around() {
    let lab = Lab::new();
    lab.host.sh(
        "nft 'add table ip nat; add chain ip nat pre { type nat hook prerouting priority -100; };
              add chain ip nat out { type nat hook output priority -100; };
              add rule ip nat pre ip daddr 10.1.0.9 dnat to 10.0.0.2; add rule ip nat out ip daddr 10.1.0.9 dnat to 10.0.0.2'",
    );
    lab.behind.sh("ip route add 10.1.0.9 via 10.1.0.1");
    let mut device = victims(&lab);
    let translated = |within| {
        [&lab.behind, &lab.host]
            .map(|from| datagram_by(from, "0.0.0.0:0", &lab.victim, "10.0.0.2:900", "10.1.0.9:900", within))
    };
    assert_eq!(translated(FLOWS), [true, true]);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(translated(STOPPED), [false, false]);
}

/// SAFE-4: each of these lets something through, and an off puts it right.
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_4_a_table_that_was_changed_by_hand_is_not_off() {
    let lab = Lab::new();
    let mut device = victims(&lab);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    for (change, left) in [
        ("nft delete element inet palisade cut6 '{ fd00::2 }'", DeviceReading::Unknown),
        ("nft flush chain inet palisade forward", DeviceReading::Unknown),
        ("nft insert rule inet palisade input accept", DeviceReading::Unknown),
        ("nft 'add table inet palisade { flags dormant; }'", DeviceReading::Unknown),
        ("nft 'flush chain inet palisade output; delete chain inet palisade output'", DeviceReading::Unknown),
        ("nft delete table inet palisade", DeviceReading::On),
    ] {
        lab.host.sh(change);
        assert_eq!(reads(&mut device).await, left, "{change}");
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{change}");
        assert_eq!(reads(&mut device).await, DeviceReading::Off, "{change}");
    }
    // A set of another kind cannot be used, and nothing of the transaction is.
    lab.host.sh("nft 'delete table inet palisade; add table inet palisade; add set inet palisade cut4 { type inet_service; }'");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("may have taken effect")),
        "{failure}"
    );
    assert_ne!(reads(&mut device).await, DeviceReading::Off);
    assert!(datagram(&lab.victim, "10.0.0.2:900", &lab.host, "10.0.0.1:900"));
}

/// SAFE-2
#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn safe_2_an_order_without_a_quorum_changes_nothing() {
    let lab = Lab::new();
    let mut device = victims(&lab);
    for (command, before, looks) in [
        (DeviceCommand::Off, DeviceReading::On, 0),
        (DeviceCommand::Off, DeviceReading::On, 1),
        (DeviceCommand::On, DeviceReading::Off, 1),
    ] {
        if before == DeviceReading::Off {
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        }
        assert_eq!(device.run(command, holds_for(looks)).await, Err(DeviceError::Cancelled), "{looks} looks");
        assert_eq!(reads(&mut device).await, before);
    }
}

/// What the host itself does about a peer of its own, which is spoken with on port 7411.
fn at_home(lab: &Lab, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    lab.host.within(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { run(&mut wall(&["10.0.0.2", "fd00::2"]), command).await })
    })
}

/// Peers go on hearing each other, also where an address is to be found anew, and nothing else passes.
#[test]
#[ignore = "needs root, openssh-server and nftables"]
fn a_host_keeps_its_peer_out_and_still_hears_it() {
    let lab = Lab::new();
    let Ok(DeviceResponse::PathVerified(proven)) = at_home(&lab, DeviceCommand::VerifyPath) else {
        panic!("not proven")
    };
    assert_eq!(
        (proven.identity.0.as_str(), proven.reading),
        ("this host for 10.0.0.2, fd00::2", DeviceReading::On)
    );
    let mut flows = [
        Flow::new(&lab, "10.0.0.2:0", &lab.host, "10.0.0.1:700"),
        Flow::new(&lab, "[fd00::2]:0", &lab.host, "[fd00::1]:700"),
        Flow::new(&lab, "10.0.0.2:0", &lab.behind, "10.1.0.2:7411"),
    ];
    let mut neighbour = Flow::new(&lab, "10.0.0.3:0", &lab.host, "10.0.0.1:701");
    assert!(flows.iter_mut().all(Flow::arrives) && neighbour.arrives());

    assert_eq!(at_home(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged));
    assert_eq!(at_home(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert_eq!(at_home(&lab, DeviceCommand::Off), Ok(DeviceResponse::AlreadyInState));
    assert!(flows.iter_mut().all(Flow::is_stopped) && neighbour.arrives());
    for space in [&lab.host, &lab.victim] {
        space.sh("ip neigh flush all; ip -6 neigh flush all");
    }
    for (victim, host) in [("10.0.0.2", "10.0.0.1"), ("[fd00::2]", "[fd00::1]")] {
        let at = |host: &str, port: u16| format!("{host}:{port}");
        assert!(datagram(&lab.victim, &at(victim, 7411), &lab.host, &at(host, 7411)), "{victim} is heard");
        assert!(datagram(&lab.host, &at(host, 7411), &lab.victim, &at(victim, 7411)), "{victim} hears");
        assert!(no_datagram(&lab.victim, &at(victim, 7411), &lab.host, &at(host, 7412)), "another port");
        assert!(no_datagram(&lab.host, &at(host, 7412), &lab.victim, &at(victim, 7411)), "from another port");
    }
    assert!(no_datagram(&lab.victim, "10.0.0.2:7411", &lab.behind, "10.1.0.2:7411"), "through");

    // SAFE-4: a table with any other exception is not off, and neither is one without.
    for change in [
        "nft insert rule inet palisade input udp dport 2049 accept",
        "nft insert rule inet palisade forward udp dport 7411 accept",
        "nft flush chain inet palisade output",
    ] {
        lab.host.sh(change);
        assert_eq!(
            at_home(&lab, DeviceCommand::Read),
            Ok(DeviceResponse::Reading(DeviceReading::Unknown)),
            "{change}"
        );
        assert_eq!(at_home(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged), "{change}");
        assert_eq!(
            at_home(&lab, DeviceCommand::Read),
            Ok(DeviceResponse::Reading(DeviceReading::Off)),
            "{change}"
        );
    }
    lab.host.sh("nft flush ruleset");
    assert_eq!(at_home(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(at_home(&lab, DeviceCommand::Off), Ok(DeviceResponse::Acknowledged));
    assert_eq!(at_home(&lab, DeviceCommand::On), Ok(DeviceResponse::Acknowledged));
    assert_eq!(at_home(&lab, DeviceCommand::Read), Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert!(neighbour.arrives());
    for (victim, host) in [("10.0.0.2:900", "10.0.0.1:900"), ("[fd00::2]:900", "[fd00::1]:900")] {
        assert!(datagram(&lab.victim, victim, &lab.host, host));
    }
}
