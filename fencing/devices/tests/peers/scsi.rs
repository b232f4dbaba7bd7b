//! Tests the driver that fences with SCSI persistent reservations against real iSCSI targets.
//!
//! Each *incarnation* (one run of a host) registers its own key, and only registered hosts may write. An on
//! command registers the local host, and an off command removes the key of another host with PREEMPT AND
//! ABORT.
//!
//! Most tests use Debian's `tgtd`, which lacks PREEMPT AND ABORT. The `lio_*` tests need that command, so
//! they use the target in `PALISADE_ISCSI`. `cargo lab guests scsi` runs them against LIO, Linux's iSCSI
//! target.

use crate::iscsi;
use crate::outcome;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use iscsi::{
    CLUSTER, DEADLINE, GOOD, Host, LogicalUnit, Tgt, device, incarnation, read_naa_name, read_state,
    register, run,
};
use outcome::run_with_warrant;
use palisade_devices::scsi::{FenceSender, ReservationKey, ScsiConfig, ScsiDriver, ScsiRequest};
use palisade_devices::{FenceDriver as _, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::HostId;
use tokio::time::Instant;

use crate::configured::reservations;

const TARGET_HINT: &str = "PALISADE_ISCSI=PORTAL,IQN,LUN names a target that does PREEMPT AND ABORT";

/// The service action and the reservation type of a PERSISTENT RESERVE OUT command.
struct ReserveOut {
    action: u8,
    reservation_type: u8,
}

const REGISTER_AND_IGNORE: ReserveOut = ReserveOut { action: 0x06, reservation_type: 0 };
const RESERVE_WRITE_EXCLUSIVE: ReserveOut = ReserveOut { action: 0x01, reservation_type: 0x01 };
const CLEAR: ReserveOut = ReserveOut { action: 0x03, reservation_type: 0 };

/// The value of a key field that a service action does not use.
const NO_KEY: [u8; 8] = [0; 8];

/// Sends PERSISTENT RESERVE OUT without the driver. The command is retried, because pending unit attentions
/// can make the first attempts fail.
fn send_reserve_out(host: &Host, path: usize, command: ReserveOut, key: [u8; 8], new_key: [u8; 8]) {
    let ReserveOut { action, reservation_type } = command;
    let cdb = vec![0x5f, action, reservation_type, 0, 0, 0, 0, 0, 24, 0];
    let data_out = [key, new_key, [0; 8]].concat();
    let request = ScsiRequest { cdb, data_out, max_reply_len: 0, timeout: Duration::from_secs(5) };
    let session = host.session(path);
    let mut session = session.lock().unwrap();
    let succeeded = (0..8).any(|_| session.command(&request).unwrap().status == GOOD);
    assert!(succeeded, "service action {action:x}h");
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn only_registered_hosts_can_write_after_the_first_registration() {
    let (_tgt, units) = Tgt::start(2);
    let a = Host::new("a", &units, 2);
    let b = Host::new("b", &units, 1);
    let mut driver_for_a = device(&a, &units, 0, incarnation(0, 1));
    assert_eq!(
        read_state(&mut driver_for_a).await,
        DeviceReading::Unknown,
        "any host can write to a disk without a reservation"
    );
    assert!(b.can_write(0));
    register(&a, &units, incarnation(0, 1)).await;
    assert!((0..4).all(|path| a.can_write(path)), "a must be able to write on every path to every disk");
    assert!(!b.can_write(0), "b must not be able to write without registering");
    register(&b, &units, incarnation(1, 1)).await;
    assert!(b.can_write(0) && b.can_write(1) && a.can_write(0));
    // Registering again is harmless.
    register(&b, &units, incarnation(1, 1)).await;
}

/// CLEAR removes the reservation and all keys, just like the restart of a target that does not persist them
/// through a power loss.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn member_restores_a_lost_reservation() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 2);
    let outsider = Host::new("x", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    send_reserve_out(&outsider, 0, REGISTER_AND_IGNORE, NO_KEY, [7; 8]);
    send_reserve_out(&outsider, 0, CLEAR, [7; 8], NO_KEY);
    let mut local_driver = device(&a, &units, 0, incarnation(0, 1));
    assert!(matches!(
        run(&mut local_driver, DeviceCommand::VerifyPath, None).await,
        Err(DeviceError::NotReserved { .. })
    ));
    assert!(outsider.can_write(0));
    let warrant =
        Warrant { protected_writers: vec![incarnation(0, 1)], ..(Instant::now() + DEADLINE).into() };
    assert_eq!(local_driver.run(DeviceCommand::On, warrant).await, Ok(DeviceResponse::Acknowledged));
    let path_check = run(&mut local_driver, DeviceCommand::VerifyPath, None).await;
    assert!(
        matches!(&path_check, Ok(DeviceResponse::PathVerified(verified)) if verified.reading == DeviceReading::On),
        "{path_check:?}"
    );
    assert!(a.can_write(0) && a.can_write(1) && !outsider.can_write(0));
}

/// The kernel of a fenced host may still hold writes that the disk has rejected. If the host registered again
/// without a reboot, these stale writes could reach the disk.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn fenced_host_cannot_register_again_before_it_reboots() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    register(&b, &units, incarnation(1, 1)).await;
    let luns = [units[0].name.clone()];
    let config = ScsiConfig::new(reservations(&luns), CLUSTER, HostId::new(0).unwrap());
    let mut restarted_driver = ScsiDriver::new(
        config,
        Some(FenceSender { incarnation: incarnation(0, 2), is_first_since_boot: false }),
        a.clone(),
    );
    let error = run(&mut restarted_driver, DeviceCommand::On, Some(incarnation(0, 2))).await.unwrap_err();
    assert!(error.to_string().contains("Reboot this host"), "{error}");
    assert!(!a.can_write(0));
    // If the key is still registered, the agent was only restarted. No write was rejected, so no reboot is
    // needed.
    register(&a, &units, incarnation(0, 2)).await;
    assert_eq!(
        run(&mut restarted_driver, DeviceCommand::On, Some(incarnation(0, 2))).await,
        Ok(DeviceResponse::Acknowledged)
    );
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn path_check_requires_a_reservation_and_the_senders_key() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    let error = run(&mut driver_for_a, DeviceCommand::VerifyPath, None).await.unwrap_err();
    assert!(matches!(error, DeviceError::NotReserved { .. }), "{error}");
    register(&a, &units, incarnation(0, 1)).await;
    let expect_verified = |outcome| match outcome {
        Ok(DeviceResponse::PathVerified(verified)) => verified,
        other => panic!("{other:?}"),
    };
    let error = run(&mut driver_for_a, DeviceCommand::VerifyPath, None).await.unwrap_err();
    assert!(error.to_string().contains("0 of 1 paths of this host are registered"), "{error}");
    register(&b, &units, incarnation(1, 1)).await;
    let path = expect_verified(run(&mut driver_for_a, DeviceCommand::VerifyPath, None).await);
    assert!(path.may_fence && path.reading == DeviceReading::On && path.identity.0 == units[0].name);
    assert!(a.can_write(0));
}

/// SAFE-4: the driver checks the identity of the logical unit behind each path before it uses the path.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn no_change_is_sent_to_the_wrong_logical_unit() {
    let (_tgt, units) = Tgt::start(2);
    // The kernel has cached the name of a logical unit, but the path now leads to a different one.
    let mislabelled_units = [LogicalUnit { name: units[1].name.clone(), ..units[0].clone() }];
    let a = Host::new("a", &mislabelled_units, 1);
    let commands_sent = Arc::new(AtomicU64::new(0));
    let hook_count = Arc::clone(&commands_sent);
    let before_change = Arc::new(move || {
        hook_count.fetch_add(1, Ordering::SeqCst);
    });
    let a = Host { before_change, ..a };
    let mut local_driver = device(&a, &mislabelled_units, 0, incarnation(0, 1));
    for command in [DeviceCommand::On, DeviceCommand::Read, DeviceCommand::VerifyPath] {
        let error = run(&mut local_driver, command, Some(incarnation(0, 1))).await.unwrap_err();
        assert!(
            matches!(&error, DeviceError::WrongIdentity { found, .. } if found.0.contains(&units[0].name)),
            "{error}"
        );
    }
    assert_eq!(commands_sent.load(Ordering::SeqCst), 0);
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn error_names_the_missing_support_for_preempt_and_abort() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    let error = run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await.unwrap_err();
    let message = error.to_string();
    assert!(
        matches!(error, DeviceError::Refused { .. }) && message.contains("PREEMPT AND ABORT"),
        "{message}"
    );
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::On);
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn off_requires_an_incarnation_of_the_fenced_host() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    for target in [None, Some(incarnation(2, 1)), Some(incarnation(1, 1))] {
        assert!(
            matches!(
                run(&mut driver_for_a, DeviceCommand::Off, target).await,
                Err(DeviceError::Refused { .. })
            ),
            "{target:?}"
        );
    }
    // An off command for an incarnation without a key must not remove the key of another incarnation.
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 7))).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    assert_eq!(
        read_state(&mut driver_for_a).await,
        DeviceReading::On,
        "fencing another incarnation must not affect the current one"
    );
    let on_for_another_host = run(&mut driver_for_a, DeviceCommand::On, Some(incarnation(0, 1))).await;
    assert!(matches!(on_for_another_host, Err(DeviceError::Refused { .. })));
    let mut local_driver = device(&b, &units, 1, incarnation(1, 1));
    assert!(matches!(
        run(&mut local_driver, DeviceCommand::Off, Some(incarnation(1, 1))).await,
        Err(DeviceError::Refused { .. })
    ));
    assert!(a.can_write(0) && b.can_write(0));
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn foreign_reservation_is_reported_and_left_unchanged() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let outsider = Host::new("x", &units, 1);
    // Other software holds a Write Exclusive reservation, which allows only its holder to write.
    send_reserve_out(&outsider, 0, REGISTER_AND_IGNORE, NO_KEY, [7; 8]);
    send_reserve_out(&outsider, 0, RESERVE_WRITE_EXCLUSIVE, [7; 8], NO_KEY);
    let mut local_driver = device(&a, &units, 0, incarnation(0, 1));
    let error = run(&mut local_driver, DeviceCommand::On, Some(incarnation(0, 1))).await.unwrap_err();
    assert!(error.to_string().contains("reserved by another system (type 1h)"), "{error}");
    assert_ne!(read_state(&mut local_driver).await, DeviceReading::On);
    assert!(outsider.can_write(0) && !a.can_write(0));
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn commands_to_a_frozen_target_end_by_the_deadline() {
    let (tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    tgt.freeze();
    for command in [DeviceCommand::Read, DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::Read] {
        let deadline = Instant::now() + Duration::from_millis(100);
        let warrant = Warrant { target_incarnation: Some(incarnation(0, 1)), ..deadline.into() };
        let outcome = run_with_warrant("a frozen target", &mut driver_for_a, command, warrant).await;
        assert!(
            matches!(outcome, Err(DeviceError::NoAnswer { .. } | DeviceError::Unreachable { .. })),
            "{outcome:?}"
        );
    }
    tgt.thaw();
}

#[tokio::test]
#[ignore = "needs root and tgt"]
async fn stopped_target_and_missing_disk_are_reported() {
    let (mut tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 1);
    tgt.stop();
    let mut local_driver = device(&a, &units, 0, incarnation(0, 1));
    assert!(matches!(
        run(&mut local_driver, DeviceCommand::Read, None).await,
        Err(DeviceError::Unreachable { .. })
    ));
    let unknown_unit =
        [LogicalUnit { name: "naa.6001405ffffffffffffffffffffffff1".into(), ..units[0].clone() }];
    let mut missing_disk_driver = device(&a, &unknown_unit, 0, incarnation(0, 1));
    let message =
        run(&mut missing_disk_driver, DeviceCommand::VerifyPath, None).await.unwrap_err().to_string();
    assert!(message.contains("no path to the disk naa.6001405fff"), "{message}");
}

/// SAFE-2: the quorum can be lost between the commands for two paths.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn safe_2_quorum_is_checked_before_each_scsi_command() {
    let (_tgt, units) = Tgt::start(1);
    let a = Host::new("a", &units, 2);
    let send_deadline = SendDeadline::new(u64::MAX, || 0);
    let commands_sent = Arc::new(AtomicU64::new(0));
    let hook_count = Arc::clone(&commands_sent);
    let hook_send_deadline = send_deadline.clone();
    let a = Host {
        before_change: Arc::new(move || {
            // The quorum is lost while the first registration is being sent, so no further one may follow.
            hook_count.fetch_add(1, Ordering::SeqCst);
            hook_send_deadline.expire();
        }),
        ..a
    };
    let mut local_driver = device(&a, &units, 0, incarnation(0, 1));
    let warrant = Warrant {
        send_deadline: Some(send_deadline),
        target_incarnation: Some(incarnation(0, 1)),
        ..(Instant::now() + DEADLINE).into()
    };
    assert_eq!(local_driver.run(DeviceCommand::On, warrant).await, Err(DeviceError::Cancelled));
    assert_eq!(commands_sent.load(Ordering::SeqCst), 1);
}

/// Returns the logical units in `PALISADE_ISCSI`, which has the form `PORTAL,IQN,LUN[,LUN...]`.
fn lio_units() -> Vec<LogicalUnit> {
    let text = std::env::var("PALISADE_ISCSI").unwrap_or_else(|_| panic!("not set: {TARGET_HINT}"));
    let mut parts = text.split(',');
    let portal = parts.next().unwrap().parse().unwrap();
    let target = parts.next().unwrap().to_owned();
    let units = parts.map(|lun| LogicalUnit {
        portal,
        target: target.clone(),
        lun: lun.parse().unwrap(),
        name: String::new(),
    });
    units.map(|unit| LogicalUnit { name: read_naa_name(&unit), ..unit }).collect()
}

/// Removes the reservation and all keys that an earlier test has left.
fn clear_registrations(units: &[LogicalUnit]) {
    let cleaner = Host::new("cleaner", units, 1);
    for path in 0..units.len() {
        send_reserve_out(&cleaner, path, REGISTER_AND_IGNORE, NO_KEY, [9; 8]);
        send_reserve_out(&cleaner, path, CLEAR, [9; 8], NO_KEY);
    }
}

#[tokio::test]
#[ignore = "needs LIO: `cargo lab guests scsi` runs it"]
async fn lio_off_blocks_all_paths_of_only_the_targeted_incarnation() {
    let units = lio_units();
    clear_registrations(&units);
    let a = Host::new("a", &units, 2);
    let b = Host::new("b", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::On);
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::Off);
    assert!((0..units.len() * 2).all(|path| !a.can_write(path)), "a must not be able to write on any path");
    assert!(b.can_write(0));
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::Off);
    // The host's next incarnation registers itself. A late off command for the previous incarnation finds no
    // key to remove.
    register(&a, &units, incarnation(0, 2)).await;
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    assert_eq!(
        read_state(&mut driver_for_a).await,
        DeviceReading::On,
        "a delayed fence of an earlier incarnation must not affect the new one"
    );
    assert!(a.can_write(0));
}

#[tokio::test]
#[ignore = "needs LIO: `cargo lab guests scsi` runs it"]
async fn lio_host_is_not_reported_as_off_while_one_path_has_a_key() {
    let units = lio_units();
    clear_registrations(&units);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    // Host a has a second adapter with a different initiator name.
    let second_adapter = Host::new("a-by-another-adapter", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    // Without the driver's knowledge, this adapter is registered with the key of another incarnation of host
    // a.
    let key = ReservationKey::for_incarnation(CLUSTER, incarnation(0, 9)).to_string();
    let key = u64::from_str_radix(key.trim_start_matches("0x"), 16).unwrap().to_be_bytes();
    send_reserve_out(&second_adapter, 0, REGISTER_AND_IGNORE, NO_KEY, key);
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(
        read_state(&mut driver_for_a).await,
        DeviceReading::On,
        "the host can still write on its other path"
    );
    assert!(!a.can_write(0) && second_adapter.can_write(0));
    // When a rebooted host registers, it removes the keys of its earlier incarnations.
    register(&a, &units, incarnation(0, 2)).await;
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 2))).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::Off);
}

#[tokio::test]
#[ignore = "needs LIO: `cargo lab guests scsi` runs it"]
async fn lio_reservation_survives_when_its_holder_is_fenced() {
    let units = lio_units();
    clear_registrations(&units);
    let a = Host::new("a", &units, 1);
    let b = Host::new("b", &units, 1);
    let c = Host::new("c", &units, 1);
    register(&a, &units, incarnation(0, 1)).await;
    register(&b, &units, incarnation(1, 1)).await;
    let mut driver_for_a = device(&b, &units, 0, incarnation(1, 1));
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, Some(incarnation(0, 1))).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(read_state(&mut driver_for_a).await, DeviceReading::Off);
    assert!(!a.can_write(0) && !c.can_write(0) && b.can_write(0));
    // A host that is not registered cannot fence another host.
    let mut driver_for_b = device(&c, &units, 1, incarnation(2, 1));
    let error = run(&mut driver_for_b, DeviceCommand::Off, Some(incarnation(1, 1))).await.unwrap_err();
    assert!(error.to_string().contains("is not registered, or another"), "{error}");
    assert_eq!(read_state(&mut driver_for_b).await, DeviceReading::On);
}
