//! Against BMC addresses where nothing answers: each order is answered once, whatever happens.

use std::net::UdpSocket;

use palisade_config::Cluster;
use palisade_proto::Incarnation;
use tokio::time::Instant;

use super::*;
use crate::testing::{TempDir, run_async};

/// A cluster whose one device fences host 1 and lies at `bmc`.
fn cluster(dir: &TempDir, bmc: &UdpSocket) -> Cluster {
    cluster_with(dir, bmc, "")
}

fn cluster_with(dir: &TempDir, bmc: &UdpSocket, more: &str) -> Cluster {
    let password = dir.path().join("password");
    std::fs::write(&password, "secret\n").unwrap();
    std::fs::set_permissions(&password, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
         [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n\
         [[device]]\nname = \"bmc-b\"\nkind = \"ipmi\"\nfences = \"b\"\naddress = \"{}\"\nuser = \"admin\"\n\
         password = {{ file = \"{}\" }}\nguid = \"a123456789abcdefa123456789abcde1\"\ndeadline = \"200ms\"\n{more}",
        bmc.local_addr().unwrap(),
        password.display()
    );
    Cluster::parse(&text, "t").unwrap()
}

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

fn me() -> FenceSender {
    FenceSender { incarnation: Incarnation::new(host(0), [1; 8]), is_first_since_boot: true }
}

fn order(id: u64, device: u16, host: HostId) -> FenceWork {
    FenceWork::Order {
        id: DeviceOrderId(id),
        device: DeviceId(device),
        host,
        command: DeviceCommand::Read,
        warrant: (Instant::now() + Duration::from_millis(100)).into(),
    }
}

#[test]
fn each_order_is_answered_exactly_once_unless_cancelled() {
    run_async(async {
        let (dir, bmc) = (TempDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let known = load_devices(&cluster(&dir, &bmc), host(0)).unwrap();
        let (work, inbox) = mpsc::channel(MAX_QUEUED_WORK);
        let (outbox, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        let served = tokio::spawn(super::run(me(), known, inbox, outbox, PeerClient::default()));
        work.send(order(1, 0, host(1))).await.unwrap();
        work.send(order(2, 0, host(1))).await.unwrap();
        work.send(FenceWork::Cancel(DeviceOrderId(2))).await.unwrap();
        work.send(order(3, 9, host(1))).await.unwrap();
        // A reload has put another host's device in this place.
        work.send(order(4, 0, host(0))).await.unwrap();
        work.send(order(5, 0, host(1))).await.unwrap();
        let mut answered = BTreeMap::new();
        while !answered.contains_key(&5) {
            match replies.recv().await.unwrap() {
                FenceReply::OrderResult(DeviceOrderId(id), result) => {
                    assert!(answered.insert(id, result).is_none(), "order {id} twice")
                }
                FenceReply::PathChecked(..) => {}
            }
        }
        assert_eq!(answered.keys().copied().collect::<Vec<_>>(), [1, 3, 4, 5]);
        assert!(matches!(&answered[&1], Err(DeviceError::NoAnswer { .. })), "{:?}", answered[&1]);
        assert_eq!(
            (&answered[&3], &answered[&4]),
            (&Err(DeviceError::Cancelled), &Err(DeviceError::Cancelled))
        );
        drop(work);
        served.await.unwrap();
    });
}

#[test]
fn an_order_is_not_sent_if_the_login_gets_no_answer() {
    run_async(async {
        let (dir, bmc) = (TempDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let known = load_devices(&cluster(&dir, &bmc), host(0)).unwrap();
        let (work, inbox) = mpsc::channel(MAX_QUEUED_WORK);
        let (outbox, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        let served = tokio::spawn(super::run(me(), known, inbox, outbox, PeerClient::default()));
        let mut warrant = Warrant::from(Instant::now() + Duration::from_secs(1));
        warrant.send_deadline = Some(palisade_devices::SendDeadline::new(u64::MAX, || 0));
        let order = FenceWork::Order {
            id: DeviceOrderId(1),
            device: DeviceId(0),
            host: host(1),
            command: DeviceCommand::Off,
            warrant,
        };
        work.send(order).await.unwrap();
        let result = loop {
            if let FenceReply::OrderResult(_, result) = replies.recv().await.unwrap() {
                break result;
            }
        };
        assert!(matches!(result, Err(DeviceError::NotSent { .. })), "{result:?}");
        drop(work);
        served.await.unwrap();
    });
}

#[test]
fn a_fence_path_that_does_not_answer_is_told_and_only_others_are_kept_warm() {
    run_async(async {
        let (dir, bmc) = (TempDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let cluster = cluster(&dir, &bmc);
        let (_work, inbox) = mpsc::channel(MAX_QUEUED_WORK);
        let (outbox, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        tokio::spawn(super::run(
            me(),
            load_devices(&cluster, host(0)).unwrap(),
            inbox,
            outbox,
            PeerClient::default(),
        ));
        match replies.recv().await.unwrap() {
            FenceReply::PathChecked(device, result) => {
                assert_eq!(device, DeviceId(0));
                assert!(matches!(result, Err(DeviceError::NoAnswer { .. })), "{result:?}");
            }
            FenceReply::OrderResult(order, _) => panic!("{order:?} was never given"),
        }
        let own = load_devices(&cluster, host(1)).unwrap();
        let fences = FenceDeviceRunner {
            sender: me(),
            devices: Vec::new(),
            running_orders: BTreeMap::new(),
            keeps_sessions_warm: true,
            replies: mpsc::channel(1).0,
        };
        assert_eq!(
            fences.path_check_schedule(&own[0].device, own[0].fences_this_host).interval,
            COLD_PATH_CHECK_INTERVAL
        );
        assert_eq!(fences.path_check_schedule(&own[0].device, false).interval, WARM_PATH_CHECK_INTERVAL);
    });
}

#[test]
fn a_missing_password_names_the_device_and_the_file() {
    let (dir, bmc) = (TempDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let cluster = cluster(&dir, &bmc);
    palisade_testing::remove_file(dir.path().join("password")).unwrap();
    let said = load_devices(&cluster, host(0)).unwrap_err();
    assert!(said.contains("device `bmc-b`") && said.contains("password"), "{said}");
}

#[test]
fn safe_6_an_ssh_key_that_others_can_read_names_the_device_and_the_file() {
    let dir = TempDir::new();
    let key = dir.path().join("id");
    std::fs::write(&key, "a key\n").unwrap();
    let ssh = format!("ssh = \"p@10.77.1.9\"\nidentity = \"{}\"\nknown_hosts = \"/k\"\n", key.display());
    let lun = "storage = [\"s\"]\ntarget = \"tgt\"\niqn = \"iqn.2026-01.example:s\"\ninitiator = \"iqn.2026-01.example:b\"";
    for (kind, settings) in
        [("nft", "addresses = [\"10.0.0.2\"]"), ("route", "addresses = [\"10.0.0.2\"]"), ("lun", lun)]
    {
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let more = format!(
            "[[storage]]\nname = \"s\"\npath = \"/s\"\n[[device]]\nname = \"cut-b\"\nkind = \"{kind}\"\nfences = \"b\"\nlevel = 2\n\
             {ssh}{settings}\n"
        );
        let cluster = cluster_with(&dir, &bmc, &more);
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
        let said = load_devices(&cluster, host(0)).unwrap_err();
        assert!(
            said.contains("device `cut-b`") && said.contains("identity") && said.contains("chmod 0600"),
            "{said}"
        );
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        assert_eq!(load_devices(&cluster, host(0)).unwrap().len(), 2, "{kind}");
    }
}

/// SAFE-4: `fences = "b"` was left as it stood where the device was copied from.
#[test]
fn a_device_that_is_this_hosts_own_bmc_is_refused_for_another() {
    let (dir, bmc) = (TempDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let cluster = cluster(&dir, &bmc);
    let refused = |me: u8, own: &str| {
        let device = (DeviceId(0), &cluster.devices[0]);
        device_refusal_reason(&cluster, device, host(me), &[DeviceIdentity(own.to_owned())])
            .map(|failure| failure.to_string())
    };
    // Also as its firmware tells it after an update.
    for own in ["a123456789abcdefa123456789abcde1", "e1cdab89674523a1efcdab89674523a1"] {
        let said = refused(0, own).unwrap();
        assert!(said.contains("the configured BMC belongs to a, but should fence b"), "{said}");
    }
    assert_eq!(refused(1, "a123456789abcdefa123456789abcde1"), None, "b's own");
    assert_eq!(refused(0, "b123456789abcdefa123456789abcde1"), None, "a has another one");
}
