//! Tests of loading fence devices and of executing *orders* (single commands) on them. The BMC in these tests
//! is a UDP socket that never answers.
//!
//! Tags such as SAFE-4 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::net::UdpSocket;

use palisade_config::Cluster;
use palisade_proto::Incarnation;
use tokio::time::Instant;

use super::*;
use crate::testing::{TempDir, run_async};

/// Returns a cluster of two hosts, whose only fence device is the BMC of host 1 at the address of `bmc`.
fn cluster(dir: &TempDir, bmc: &UdpSocket) -> Cluster {
    cluster_with_extra_config(dir, bmc, "")
}

fn cluster_with_extra_config(dir: &TempDir, bmc: &UdpSocket, extra_config: &str) -> Cluster {
    let password = dir.path().join("password");
    std::fs::write(&password, "secret\n").unwrap();
    std::fs::set_permissions(&password, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
         [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n\
         [[device]]\nname = \"bmc-b\"\nkind = \"ipmi\"\nfences = \"b\"\naddress = \"{}\"\nuser = \"admin\"\n\
         password = {{ file = \"{}\" }}\nguid = \"a123456789abcdefa123456789abcde1\"\ndeadline = \"200ms\"\n{extra_config}",
        bmc.local_addr().unwrap(),
        password.display()
    );
    Cluster::parse(&text, "t").unwrap()
}

fn host(id: u8) -> HostId {
    HostId::new(id).unwrap()
}

fn local_fence_sender() -> FenceSender {
    FenceSender { incarnation: Incarnation::new(host(0), [1; 8]), is_first_since_boot: true }
}

fn read_order(id: u64, device: u16, host: HostId) -> FenceWork {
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
        let dir = TempDir::new();
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let devices = load_devices(&cluster(&dir, &bmc), host(0)).unwrap();
        let (work, work_receiver) = mpsc::channel(MAX_QUEUED_WORK);
        let (reply_sender, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        let runner_task = tokio::spawn(super::run(
            local_fence_sender(),
            devices,
            work_receiver,
            reply_sender,
            PeerClient::default(),
        ));
        work.send(read_order(1, 0, host(1))).await.unwrap();
        work.send(read_order(2, 0, host(1))).await.unwrap();
        work.send(FenceWork::Cancel(DeviceOrderId(2))).await.unwrap();
        work.send(read_order(3, 9, host(1))).await.unwrap();
        // This order expects the device to fence another host, as can happen after a reload.
        work.send(read_order(4, 0, host(0))).await.unwrap();
        work.send(read_order(5, 0, host(1))).await.unwrap();
        let mut results = BTreeMap::new();
        while !results.contains_key(&5) {
            match replies.recv().await.unwrap() {
                FenceReply::OrderResult(DeviceOrderId(id), result) => {
                    assert!(results.insert(id, result).is_none(), "order {id} was answered twice")
                }
                FenceReply::PathChecked(..) => {}
            }
        }
        assert_eq!(results.keys().copied().collect::<Vec<_>>(), [1, 3, 4, 5]);
        assert!(matches!(&results[&1], Err(DeviceError::NoAnswer { .. })), "{:?}", results[&1]);
        assert_eq!(
            (&results[&3], &results[&4]),
            (&Err(DeviceError::Cancelled), &Err(DeviceError::Cancelled))
        );
        drop(work);
        runner_task.await.unwrap();
    });
}

#[test]
fn safe_4_a_reload_updates_whether_a_device_is_refused() {
    run_async(async {
        let dir = TempDir::new();
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let cluster = cluster(&dir, &bmc);
        let (work, work_receiver) = mpsc::channel(MAX_QUEUED_WORK);
        let (reply_sender, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        tokio::spawn(super::run(
            local_fence_sender(),
            Vec::new(),
            work_receiver,
            reply_sender,
            PeerClient::default(),
        ));

        for (order_id, is_refused) in [(1, true), (2, false), (3, true)] {
            let mut devices = load_devices(&cluster, host(0)).unwrap();
            if is_refused {
                devices[0].refusal = Some(DeviceError::Refused { code: "wrong BMC".to_owned() });
            }
            work.send(FenceWork::Reload(devices)).await.unwrap();
            work.send(read_order(order_id, 0, host(1))).await.unwrap();

            let result = loop {
                if let FenceReply::OrderResult(_, result) = replies.recv().await.unwrap() {
                    break result;
                }
            };
            let was_refused = matches!(result, Err(DeviceError::Refused { .. }));
            assert_eq!(was_refused, is_refused, "order {order_id}: {result:?}");
        }
    });
}

#[test]
fn an_order_is_not_sent_if_the_login_gets_no_answer() {
    run_async(async {
        let dir = TempDir::new();
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let devices = load_devices(&cluster(&dir, &bmc), host(0)).unwrap();
        let (work, work_receiver) = mpsc::channel(MAX_QUEUED_WORK);
        let (reply_sender, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        let runner_task = tokio::spawn(super::run(
            local_fence_sender(),
            devices,
            work_receiver,
            reply_sender,
            PeerClient::default(),
        ));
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
        runner_task.await.unwrap();
    });
}

/// A host that keeps its sessions logged in ("warm") checks the devices of other hosts at the short interval,
/// and its own device at the long one.
#[test]
fn periodic_device_checks_report_failures_and_use_the_right_interval() {
    run_async(async {
        let dir = TempDir::new();
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let cluster = cluster(&dir, &bmc);
        let (_work, work_receiver) = mpsc::channel(MAX_QUEUED_WORK);
        let (reply_sender, mut replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        tokio::spawn(super::run(
            local_fence_sender(),
            load_devices(&cluster, host(0)).unwrap(),
            work_receiver,
            reply_sender,
            PeerClient::default(),
        ));
        match replies.recv().await.unwrap() {
            FenceReply::PathChecked(device, result) => {
                assert_eq!(device, DeviceId(0));
                assert!(matches!(result, Err(DeviceError::NoAnswer { .. })), "{result:?}");
            }
            FenceReply::OrderResult(order, _) => panic!("{order:?} was never given"),
        }
        let devices_on_b = load_devices(&cluster, host(1)).unwrap();
        let runner = FenceDeviceRunner {
            sender: local_fence_sender(),
            devices: Vec::new(),
            running_orders: BTreeMap::new(),
            keeps_sessions_warm: true,
            replies: mpsc::channel(1).0,
        };
        assert_eq!(
            runner.path_check_schedule(&devices_on_b[0].device, devices_on_b[0].fences_this_host).interval,
            COLD_PATH_CHECK_INTERVAL
        );
        assert_eq!(
            runner.path_check_schedule(&devices_on_b[0].device, false).interval,
            WARM_PATH_CHECK_INTERVAL
        );
    });
}

#[test]
fn the_error_for_a_missing_password_names_the_device_and_the_file() {
    let dir = TempDir::new();
    let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
    let cluster = cluster(&dir, &bmc);
    palisade_testing::remove_file(dir.path().join("password")).unwrap();
    let error = load_devices(&cluster, host(0)).unwrap_err();
    assert!(error.contains("device `bmc-b`") && error.contains("password"), "{error}");
}

#[test]
fn safe_6_an_ssh_key_that_other_users_can_read_is_rejected() {
    let dir = TempDir::new();
    let key = dir.path().join("id");
    std::fs::write(&key, "a key\n").unwrap();
    let ssh = format!("ssh = \"p@10.77.1.9\"\nidentity = \"{}\"\nknown_hosts = \"/k\"\n", key.display());
    let lun = "storage = [\"s\"]\ntarget = \"tgt\"\niqn = \"iqn.2026-01.example:s\"\ninitiator = \"iqn.2026-01.example:b\"";
    for (kind, settings) in
        [("nft", "addresses = [\"10.0.0.2\"]"), ("route", "addresses = [\"10.0.0.2\"]"), ("lun", lun)]
    {
        let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
        let extra_config = format!(
            "[[storage]]\nname = \"s\"\npath = \"/s\"\n[[device]]\nname = \"cut-b\"\nkind = \"{kind}\"\nfences = \"b\"\nlevel = 2\n\
             {ssh}{settings}\n"
        );
        let cluster = cluster_with_extra_config(&dir, &bmc, &extra_config);
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
        let error = load_devices(&cluster, host(0)).unwrap_err();
        assert!(
            error.contains("device `cut-b`") && error.contains("identity") && error.contains("chmod 0600"),
            "{error}"
        );
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        assert_eq!(load_devices(&cluster, host(0)).unwrap().len(), 2, "{kind}");
    }
}

/// SAFE-4: a device can point to the wrong BMC if an operator copies a `[[device]]` section and updates only
/// some of its settings.
#[test]
fn the_local_bmc_is_refused_as_the_fence_device_of_another_host() {
    let dir = TempDir::new();
    let bmc = UdpSocket::bind("127.0.0.1:0").unwrap();
    let cluster = cluster(&dir, &bmc);
    let refusal_on = |me: u8, local_guid: &str| {
        device_refusal_reason(
            &cluster,
            DeviceId(0),
            &cluster.devices[0],
            host(me),
            &[DeviceIdentity(local_guid.to_owned())],
        )
        .map(|failure| failure.to_string())
    };
    // A firmware update can change the byte order in which a BMC reports its GUID.
    for local_guid in ["a123456789abcdefa123456789abcde1", "e1cdab89674523a1efcdab89674523a1"] {
        let error = refusal_on(0, local_guid).unwrap();
        assert!(error.contains("the configured BMC belongs to a, but should fence b"), "{error}");
    }
    assert_eq!(
        refusal_on(1, "a123456789abcdefa123456789abcde1"),
        None,
        "host b may have its own BMC as its fence device"
    );
    assert_eq!(
        refusal_on(0, "b123456789abcdefa123456789abcde1"),
        None,
        "the BMC of host a has a different GUID"
    );
}

#[test]
fn safe_4_the_identity_of_the_local_bmc_survives_a_failed_reading() {
    let identity = |text: &str| Some(DeviceIdentity(text.to_owned()));
    let last_known = LastKnownIdentity::new();

    assert_eq!(last_known.update(None), None);
    assert_eq!(last_known.update(identity("first")), identity("first"));
    assert_eq!(last_known.update(None), identity("first"));
    assert_eq!(last_known.update(identity("replacement")), identity("replacement"));
}
