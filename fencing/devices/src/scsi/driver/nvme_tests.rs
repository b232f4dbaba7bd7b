//! Tests the NVMe-specific behaviour of the driver against an in-memory namespace. To test against a real
//! target, run `cargo lab guests nvme`.
//!
//! The hosts a and b have the ids 0 and 1. Their Host Identifiers consist of 16 copies of the byte `0xa` and
//! `0xb`, respectively. An *order* is a command that changes the registrations or the reservation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use palisade_proto::HostId;
use tokio::time::Instant;

use super::super::DiskUser;
use super::super::io_path::NvmePath;
use super::super::nvme::{NvmeQueue, NvmeReply, NvmeRequest};
use super::*;
use crate::configured::reservations;

const DISK: &str = "uuid.e63ad639-d398-4bb1-9cb4-8f7abb3e6910";
const UUID: [u8; 16] =
    [0xe6, 0x3a, 0xd6, 0x39, 0xd3, 0x98, 0x4b, 0xb1, 0x9c, 0xb4, 0x8f, 0x7a, 0xbb, 0x3e, 0x69, 0x10];

// Opcodes.
const IDENTIFY: u8 = 0x06;
const GET_FEATURES: u8 = 0x0a;
const RESERVATION_REGISTER: u8 = 0x0d;
const RESERVATION_REPORT: u8 = 0x0e;
const RESERVATION_ACQUIRE: u8 = 0x11;

// Values of Command Dword 10.
const IDENTIFY_NAMESPACE: u32 = 0;
const IDENTIFY_CONTROLLER: u32 = 1;
const IDENTIFY_DESCRIPTORS: u32 = 3;
const FEATURE_HOST_IDENTIFIER: u32 = 0x81;
const ACTION_MASK: u32 = 0x7;
const ACTION_REGISTER: u32 = 0;
const ACTION_REPLACE: u32 = 2;
const ACTION_ACQUIRE: u32 = 0;
const ACTION_PREEMPT_AND_ABORT: u32 = 2;

// Values of the Status Field.
const SUCCESS: u16 = 0;
const NAMESPACE_NOT_READY: u16 = 0x0082;
const ABORTED_BY_HOST: u16 = 0x0371;
const INVALID_OPCODE: u16 = 0x4001;
const CONFLICT: u16 = 0x4083;

/// The part of the disk that does not support reservations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnsupportedBy {
    Controller,
    Namespace,
}

#[derive(Default)]
struct NamespaceState {
    /// The key of each registered Host Identifier.
    registered: BTreeMap<[u8; 16], ReservationKey>,
    /// The Host Identifier that holds the reservation.
    holder: Option<[u8; 16]>,
    /// The number of orders received, including those that failed.
    order_count: u32,
    unsupported_by: Option<UnsupportedBy>,
    /// If set, every order fails with this status.
    order_failure: Option<u16>,
}

impl NamespaceState {
    /// Encodes the reply to Reservation Report: a header of 64 bytes, and 64 bytes for each registrant.
    fn encode_report(&self) -> Vec<u8> {
        let mut report = vec![0; 64];
        report[4] = if self.holder.is_some() { 3 } else { 0 };
        report[5] = u8::try_from(self.registered.len()).unwrap();
        for (host, key) in &self.registered {
            report.extend([0xff, 0xff, u8::from(self.holder == Some(*host)), 0, 0, 0, 0, 0]);
            report.extend(key.to_le_bytes());
            report.extend(host);
            report.extend([0; 32]);
        }
        report
    }

    /// Executes an order from `host`, and returns the status.
    fn execute_order(&mut self, host: [u8; 16], request: &NvmeRequest) -> u16 {
        self.order_count += 1;
        if let Some(status) = self.order_failure {
            return status;
        }

        let sender_key = ReservationKey::from_le_bytes(request.data_out[..8].try_into().unwrap());
        let action_key = ReservationKey::from_le_bytes(request.data_out[8..16].try_into().unwrap());
        let registered_key = self.registered.get(&host).copied();
        let key_matches = registered_key == Some(sender_key);
        match (request.opcode, request.dwords[0] & ACTION_MASK) {
            (RESERVATION_REGISTER, ACTION_REGISTER) if registered_key.is_none_or(|key| key == action_key) => {
                self.registered.insert(host, action_key);
            }
            (RESERVATION_REGISTER, ACTION_REPLACE) if key_matches => {
                self.registered.insert(host, action_key);
            }
            (RESERVATION_ACQUIRE, ACTION_ACQUIRE)
                if key_matches && self.holder.is_none_or(|holder| holder == host) =>
            {
                self.holder = Some(host);
            }
            (RESERVATION_ACQUIRE, ACTION_PREEMPT_AND_ABORT)
                if key_matches && self.registered.values().any(|key| *key == action_key) =>
            {
                self.registered.retain(|_, key| *key != action_key);
                if self.holder.is_some_and(|holder| !self.registered.contains_key(&holder)) {
                    self.holder = Some(host);
                }
            }
            (_, _) => return CONFLICT,
        }
        SUCCESS
    }
}

/// The namespace that all hosts share.
#[derive(Clone, Default)]
struct FakeNamespace(Arc<Mutex<NamespaceState>>);

impl FakeNamespace {
    fn state(&self) -> MutexGuard<'_, NamespaceState> {
        self.0.lock().unwrap()
    }
}

struct FakePath {
    disk: FakeNamespace,
    host_identifier: [u8; 16],
}

/// The paths of one host, with one path for each entry in `host_identifiers`.
struct FakeFabric {
    disk: FakeNamespace,
    host_identifiers: Vec<[u8; 16]>,
}

impl StorageFabric for FakeFabric {
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError> {
        assert_eq!(lun, DISK);
        let open_path =
            |host_identifier| IoPath::Nvme(Box::new(FakePath { disk: self.disk.clone(), host_identifier }));
        Ok(self.host_identifiers.iter().copied().map(open_path).collect())
    }
}

impl NvmePath for FakePath {
    fn name(&self) -> &str {
        "/dev/nvme0n1"
    }

    fn execute(&mut self, request: &NvmeRequest) -> Result<NvmeReply, DeviceError> {
        let mut state = self.disk.state();
        let status_reply = |status| Ok(NvmeReply { status, data: Vec::new() });
        // Builds a reply of zeros in which each field is placed at its offset.
        let data_reply = |fields: &[(usize, &[u8])]| {
            let mut data = vec![0; request.reply_len];
            for (offset, bytes) in fields {
                data[*offset..*offset + bytes.len()].copy_from_slice(bytes);
            }
            Ok(NvmeReply { status: SUCCESS, data })
        };
        match (request.queue, request.opcode, request.dwords[0]) {
            (NvmeQueue::Admin, IDENTIFY, IDENTIFY_CONTROLLER) => {
                let optional_commands =
                    if state.unsupported_by == Some(UnsupportedBy::Controller) { 0x0c } else { 0x2c };
                data_reply(&[(520, &[optional_commands])])
            }
            (NvmeQueue::Admin, IDENTIFY, IDENTIFY_NAMESPACE) => {
                let capabilities =
                    if state.unsupported_by == Some(UnsupportedBy::Namespace) { 0 } else { 0xfe };
                data_reply(&[(31, &[capabilities])])
            }
            (NvmeQueue::Admin, IDENTIFY, IDENTIFY_DESCRIPTORS) => data_reply(&[(0, &[3, 16]), (4, &UUID)]),
            (NvmeQueue::Admin, GET_FEATURES, FEATURE_HOST_IDENTIFIER) => {
                data_reply(&[(0, &self.host_identifier)])
            }
            (NvmeQueue::Io, _, _) if state.unsupported_by.is_some() => status_reply(INVALID_OPCODE),
            (NvmeQueue::Io, RESERVATION_REPORT, _) => data_reply(&[(0, &state.encode_report())]),
            (NvmeQueue::Io, _, _) => status_reply(state.execute_order(self.host_identifier, request)),
            (queue, opcode, dword) => panic!("{queue:?} {opcode:x}h {dword:x}h"),
        }
    }
}

/// Returns an incarnation of `host`. A host gets a new incarnation, and a new key, each time it restarts.
fn incarnation(host: u8, run: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [run; 8])
}

/// Creates a driver that runs on `sender` and controls the disk access of `fenced_host`. Each byte in `paths`
/// stands for one path of the sender, and determines that path's Host Identifier.
fn driver(
    disk: &FakeNamespace,
    paths: &[u8],
    fenced_host: u8,
    sender: Incarnation,
) -> ScsiDriver<FakeFabric> {
    let config = ScsiConfig::new(reservations(&[DISK.to_owned()]), "edge", HostId::new(fenced_host).unwrap());
    let host_identifiers = paths.iter().map(|&byte| [byte; 16]).collect();
    ScsiDriver::new(
        config,
        Some(FenceSender { incarnation: sender, is_first_since_boot: true }),
        FakeFabric { disk: disk.clone(), host_identifiers },
    )
}

async fn run(
    driver: &mut ScsiDriver<FakeFabric>,
    command: DeviceCommand,
    target: Incarnation,
) -> Result<DeviceResponse, DeviceError> {
    let deadline = Instant::now() + Duration::from_secs(5);
    driver.run(command, Warrant { target_incarnation: Some(target), ..deadline.into() }).await
}

/// Registers the key of `sender` on the given paths, and checks that `sender` then has access.
async fn register(disk: &FakeNamespace, paths: &[u8], sender: Incarnation) {
    let mut own_driver = driver(disk, paths, sender.host.number(), sender);
    assert_eq!(run(&mut own_driver, DeviceCommand::On, sender).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        run(&mut own_driver, DeviceCommand::Read, sender).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
    assert!(matches!(
        run(&mut own_driver, DeviceCommand::VerifyPath, sender).await,
        Ok(DeviceResponse::PathVerified(_))
    ));
}

const ACKNOWLEDGED: Result<DeviceResponse, DeviceError> = Ok(DeviceResponse::Acknowledged);
const OFF: Result<DeviceResponse, DeviceError> = Ok(DeviceResponse::Reading(DeviceReading::Off));
const ON: Result<DeviceResponse, DeviceError> = Ok(DeviceResponse::Reading(DeviceReading::On));

#[tokio::test]
async fn a_fenced_host_can_register_a_new_incarnation() {
    let disk = FakeNamespace::default();
    register(&disk, &[0xa], incarnation(0, 1)).await;
    register(&disk, &[0xb], incarnation(1, 1)).await;
    let mut driver_for_a = driver(&disk, &[0xb], 0, incarnation(1, 1));
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await, ON);
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await, ACKNOWLEDGED);
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await, OFF);
    assert_eq!(disk.state().holder, Some([0xb; 16]), "the reservation must pass to host b");
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    register(&disk, &[0xa], incarnation(0, 2)).await;

    // After a reboot without a fence, the previous incarnation's key is still registered and must be
    // replaced.
    register(&disk, &[0xa], incarnation(0, 3)).await;
    assert_eq!(
        disk.state().registered[&[0xa; 16]],
        ReservationKey::for_incarnation("edge", incarnation(0, 3))
    );
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 2)).await,
        Ok(DeviceResponse::AlreadyInState),
        "a delayed fence of an earlier incarnation must have no effect"
    );
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 2)).await, ON);
}

#[tokio::test]
async fn paths_with_the_same_host_identifier_share_one_registration() {
    let disk = FakeNamespace::default();
    register(&disk, &[0xa, 0xa], incarnation(0, 1)).await;
    assert_eq!(disk.state().registered.len(), 1);
    let disk = FakeNamespace::default();
    register(&disk, &[0xa, 0xc], incarnation(0, 1)).await;
    assert_eq!(disk.state().registered.len(), 2);

    // The check fails if one of the two identifiers loses its registration.
    disk.state().registered.remove(&[0xc; 16]);
    let mut own_driver = driver(&disk, &[0xa, 0xc], 0, incarnation(0, 1));
    let error =
        run(&mut own_driver, DeviceCommand::VerifyPath, incarnation(0, 1)).await.unwrap_err().to_string();
    assert!(error.contains("1 of 2 paths"), "{error}");
}

#[tokio::test]
async fn a_host_cannot_register_with_the_identifier_of_another_host() {
    let disk = FakeNamespace::default();
    register(&disk, &[0xa], incarnation(0, 1)).await;
    let mut duplicate_host = driver(&disk, &[0xa], 1, incarnation(1, 1));
    let order_count = disk.state().order_count;
    let error = run(&mut duplicate_host, DeviceCommand::On, incarnation(1, 1)).await.unwrap_err().to_string();
    assert!(error.contains("0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a is also used by another host"), "{error}");
    assert_eq!(disk.state().order_count, order_count, "no order may be sent");
    assert_eq!(
        disk.state().registered[&[0xa; 16]],
        ReservationKey::for_incarnation("edge", incarnation(0, 1))
    );

    // If the other host registers just after the driver's check, the controller reports a conflict.
    *disk.state() = NamespaceState { order_failure: Some(CONFLICT), ..NamespaceState::default() };
    let error = run(&mut duplicate_host, DeviceCommand::On, incarnation(1, 1)).await.unwrap_err().to_string();
    assert!(error.contains("another host has just registered"), "{error}");
}

/// SAFE-4: the fenced host has no key left, but can still write through the other host's registration.
#[tokio::test]
async fn a_host_with_a_shared_identifier_is_not_reported_as_isolated() {
    let disk = FakeNamespace::default();
    register(&disk, &[0xa], incarnation(0, 1)).await;
    register(&disk, &[0xb], incarnation(1, 1)).await;
    let mut driver_for_a = driver(&disk, &[0xb], 0, incarnation(1, 1));
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await, ACKNOWLEDGED);
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await, OFF);

    // A cloned host, which has the same identifier as host a, can register now that a's key is gone.
    register(&disk, &[0xa], incarnation(2, 1)).await;
    for command in [DeviceCommand::Read, DeviceCommand::VerifyPath] {
        let error = run(&mut driver_for_a, command, incarnation(0, 1)).await.unwrap_err().to_string();
        assert!(error.contains("is also used by another host"), "{command:?}: {error}");
    }

    // The clone's own state can still be read.
    let mut driver_for_clone = driver(&disk, &[0xb], 2, incarnation(1, 1));
    assert_eq!(run(&mut driver_for_clone, DeviceCommand::Read, incarnation(2, 1)).await, ON);
}

#[tokio::test]
async fn missing_reservation_support_and_a_missing_host_identifier_are_reported() {
    for (part, expected) in [
        (UnsupportedBy::Controller, "the controller does not support reservations (ONCS)"),
        (UnsupportedBy::Namespace, "the namespace does not support reservations (RESCAP)"),
    ] {
        let disk = FakeNamespace::default();
        disk.state().unsupported_by = Some(part);
        let mut own_driver = driver(&disk, &[0xa], 0, incarnation(0, 1));
        for command in [DeviceCommand::On, DeviceCommand::VerifyPath] {
            let error = run(&mut own_driver, command, incarnation(0, 1)).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{command:?}: {error}");
        }
        let error =
            run(&mut own_driver, DeviceCommand::Read, incarnation(0, 1)).await.unwrap_err().to_string();
        assert!(error.contains("Invalid Command Opcode"), "{error}");
    }
    let disk = FakeNamespace::default();
    let mut own_driver = driver(&disk, &[0], 0, incarnation(0, 1));
    let error = run(&mut own_driver, DeviceCommand::On, incarnation(0, 1)).await.unwrap_err().to_string();
    assert!(error.contains("(Host Identifier): this host has no Host Identifier"), "{error}");
    assert_eq!(disk.state().order_count, 0);
}

/// SAFE-4: an order whose path has failed may have been executed, so it must not be reported as refused.
#[tokio::test]
async fn a_busy_namespace_is_retried_but_a_failed_path_is_not() {
    let disk = FakeNamespace::default();
    register(&disk, &[0xa], incarnation(0, 1)).await;
    register(&disk, &[0xb], incarnation(1, 1)).await;
    let mut driver_for_a = driver(&disk, &[0xb], 0, incarnation(1, 1));
    for (status, order_count) in [(ABORTED_BY_HOST, 1), (NAMESPACE_NOT_READY, 8)] {
        disk.state().order_failure = Some(status);
        disk.state().order_count = 0;
        let outcome = run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await;
        assert_eq!(matches!(outcome, Err(DeviceError::Unreachable { .. })), order_count == 1, "{outcome:?}");
        assert_eq!(disk.state().order_count, order_count);
    }
    disk.state().order_failure = None;
    assert_eq!(run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await, ON);
}

#[tokio::test]
async fn members_restore_lost_keys_and_the_reservation() {
    let disk = FakeNamespace::default();
    let writers = vec![incarnation(0, 1), incarnation(1, 1)];
    let users = writers.iter().map(|writer| DiskUser {
        name: String::new(),
        host: writer.host,
        settings: reservations(&[DISK.to_owned()]),
    });
    for (paths, sender) in [([0xa, 0xa], incarnation(0, 1)), ([0xb, 0xb], incarnation(1, 1))] {
        assert_eq!(disk.state().holder, None);
        let mut own_driver = driver(&disk, &paths, sender.host.number(), sender);
        Arc::make_mut(&mut own_driver.config).disk_users = users.clone().collect();
        let deadline = Instant::now() + Duration::from_secs(5);
        assert_eq!(
            own_driver
                .run(DeviceCommand::On, Warrant { protected_writers: writers.clone(), ..deadline.into() })
                .await,
            ACKNOWLEDGED
        );
    }
    let state = disk.state();
    assert_eq!(state.holder, Some([0xb; 16]));
    assert!(
        state
            .registered
            .values()
            .copied()
            .eq(writers.iter().map(|writer| ReservationKey::for_incarnation("edge", *writer)))
    );
}
