//! Tests the driver against in-memory SCSI disks, which can simulate path failures that are hard to cause
//! with real storage. The tests against real targets are in `fencing/devices/tests/peers/scsi.rs`.
//!
//! The hosts a, b and c have the ids 0, 1 and 2. The name of a path, such as `b1`, begins with the name of
//! its host. An *order* is a command that changes a disk's registrations or its reservation.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use palisade_proto::HostId;
use tokio::time::Instant;

use super::super::DiskUser;
use super::super::codec::{ScsiReply, ScsiRequest};
use super::super::io_path::ScsiPath;
use super::*;
use crate::configured::reservations;

const TIMEOUT: Duration = Duration::from_secs(5);
const LUNS: [&str; 2] = ["naa.6001405aaaaaaaaa", "naa.6001405bbbbbbbbb"];

// Operation codes.
const INQUIRY: u8 = 0x12;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;

// Service actions of PERSISTENT RESERVE IN.
const READ_KEYS: u8 = 0;
const READ_RESERVATION: u8 = 1;

// Service actions of PERSISTENT RESERVE OUT.
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const REGISTER_AND_IGNORE_EXISTING_KEY: u8 = 6;

/// The reservation state of one disk.
#[derive(Default)]
struct FakeDisk {
    /// The key of each registered path.
    registered: BTreeMap<&'static str, ReservationKey>,
    /// The path that holds the reservation.
    holder: Option<&'static str>,
    rejects_preempt: bool,
    rejects_read_keys: bool,
}

/// A simulated failure of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathFault {
    None,
    /// No command is answered.
    Dead,
    /// The given number of commands go unanswered, and then the path recovers.
    DropsFirst(u32),
    /// Queries are answered, but orders never reach the disk.
    LosesOrders,
    /// Orders are executed, but their replies are lost.
    LosesAnswers,
    /// The storage controller is failing over, and answers all commands except INQUIRY with NOT READY.
    Failover,
}

struct PathState {
    name: &'static str,
    lun: &'static str,
    fault: PathFault,
}

#[derive(Default)]
struct StorageState {
    disks: BTreeMap<&'static str, FakeDisk>,
    paths: Vec<PathState>,
    /// The path of each order that has reached a disk.
    orders: Vec<&'static str>,
    command_count: u32,
    /// Once this many orders have arrived, the next one is stored in `delayed_order` instead of being
    /// executed.
    delay_order_after: Option<usize>,
    delayed_order: Option<(&'static str, ScsiRequest)>,
}

/// The storage that all hosts share.
#[derive(Clone, Default)]
struct FakeStorage {
    state: Arc<Mutex<StorageState>>,
    /// While this is set, every command blocks until `resumed` is notified.
    is_hanging: Arc<Mutex<bool>>,
    resumed: Arc<Condvar>,
}

impl FakeStorage {
    fn state(&self) -> MutexGuard<'_, StorageState> {
        self.state.lock().unwrap()
    }

    fn add_path(&self, name: &'static str, lun: &'static str, fault: PathFault) {
        let mut state = self.state();
        state.disks.entry(lun).or_default();
        state.paths.push(PathState { name, lun, fault });
    }

    fn keys(&self, lun: &str) -> Vec<ReservationKey> {
        self.state().disks[lun].registered.values().copied().collect()
    }

    fn fabric_of(&self, host_name: &'static str) -> FakeFabric {
        FakeFabric { storage: self.clone(), host_name }
    }
}

struct FakePath {
    storage: FakeStorage,
    name: &'static str,
    lun: &'static str,
}

/// The paths of one host.
struct FakeFabric {
    storage: FakeStorage,
    host_name: &'static str,
}

impl StorageFabric for FakeFabric {
    fn paths(&self, lun: &str) -> Result<Vec<IoPath>, DeviceError> {
        let state = self.storage.state();
        let own_paths =
            state.paths.iter().filter(|path| path.lun == lun && path.name.starts_with(self.host_name));
        let open = |path: &PathState| {
            IoPath::Scsi(Box::new(FakePath { storage: self.storage.clone(), name: path.name, lun: path.lun }))
        };
        Ok(own_paths.map(open).collect())
    }
}

impl ScsiPath for FakePath {
    fn name(&self) -> &str {
        self.name
    }

    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError> {
        let mut state = self.storage.state();
        state.command_count += 1;
        while *self.storage.is_hanging.lock().unwrap() {
            state = self.storage.resumed.wait(state).unwrap();
        }

        let no_answer = || Err(DeviceError::Unreachable { error: "no answer".into() });
        let is_order = !request.data_out.is_empty();
        let order_count = state.orders.len();
        let path =
            state.paths.iter_mut().find(|path| path.name == self.name && path.lun == self.lun).unwrap();
        match &mut path.fault {
            PathFault::Dead => return no_answer(),
            PathFault::DropsFirst(remaining @ 1..) => {
                *remaining -= 1;
                return no_answer();
            }
            PathFault::LosesOrders if is_order => return no_answer(),
            PathFault::Failover if request.cdb.first() != Some(&INQUIRY) => {
                // NOT READY, ASYMMETRIC ACCESS STATE TRANSITION.
                return Ok(ScsiReply { status: 0x02, sense: vec![0x72, 0x02, 0x04, 0x0a], data: Vec::new() });
            }
            PathFault::None
            | PathFault::DropsFirst(_)
            | PathFault::LosesOrders
            | PathFault::LosesAnswers
            | PathFault::Failover => {}
        }
        let loses_answer = path.fault == PathFault::LosesAnswers && is_order;
        if is_order && state.delay_order_after == Some(order_count) {
            state.delay_order_after = None;
            state.delayed_order = Some((self.name, request.clone()));
            return no_answer();
        }

        if is_order {
            state.orders.push(self.name);
        }
        let disk = state.disks.get_mut(self.lun).unwrap();
        let reply = disk.execute(self.name, self.lun, request);
        if loses_answer { no_answer() } else { Ok(reply) }
    }
}

/// ILLEGAL REQUEST, INVALID FIELD IN CDB.
fn invalid_field_reply() -> ScsiReply {
    ScsiReply { status: 2, sense: vec![0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x24, 0], data: vec![] }
}

impl FakeDisk {
    fn execute(&mut self, path: &'static str, lun: &str, request: &ScsiRequest) -> ScsiReply {
        let reply_with_header = |body: Vec<u8>| {
            good_reply([&[0, 0, 0, 1][..], &u32::try_from(body.len()).unwrap().to_be_bytes(), &body].concat())
        };
        match (request.cdb[0], request.cdb[1]) {
            (INQUIRY, _) => {
                let digits = lun.strip_prefix("naa.").unwrap();
                let name = hex::decode(&digits[..16]).unwrap();
                good_reply([&[0, 0x83, 0, 12, 1, 3, 0, 8][..], &name].concat())
            }
            (PERSISTENT_RESERVE_IN, READ_KEYS) if self.rejects_read_keys => invalid_field_reply(),
            (PERSISTENT_RESERVE_IN, READ_KEYS) => {
                reply_with_header(self.registered.values().flat_map(|key| key.0).collect())
            }
            (PERSISTENT_RESERVE_IN, READ_RESERVATION) => {
                match self.holder.and_then(|holder| self.registered.get(holder)) {
                    Some(holder) => reply_with_header([&holder.0[..], &[0, 0, 0, 0, 0, 5, 0, 0]].concat()),
                    None => reply_with_header(Vec::new()),
                }
            }
            // The only other query is REPORT CAPABILITIES.
            (PERSISTENT_RESERVE_IN, _) => good_reply(vec![0, 8, 1, 0x80, 0x20, 1, 0, 0]),
            (_, action) => self.execute_order(path, action, &request.data_out),
        }
    }

    fn execute_order(&mut self, path: &'static str, action: u8, parameters: &[u8]) -> ScsiReply {
        let conflict = ScsiReply { status: 0x18, ..ScsiReply::default() };
        let sender_key = ReservationKey(parameters[..8].try_into().unwrap());
        let action_key = ReservationKey(parameters[8..16].try_into().unwrap());
        if action != REGISTER_AND_IGNORE_EXISTING_KEY && self.registered.get(path) != Some(&sender_key) {
            return conflict;
        }

        match action {
            REGISTER | REGISTER_AND_IGNORE_EXISTING_KEY => {
                self.registered.insert(path, action_key);
            }
            RESERVE => self.holder = self.holder.or(Some(path)),
            // The only other order is PREEMPT AND ABORT.
            _ => {
                if self.rejects_preempt {
                    return invalid_field_reply();
                }
                // Preempting a key that is not registered is a conflict (SPC-4 section 5.13.11.2.4).
                if !self.registered.values().any(|key| *key == action_key) {
                    return conflict;
                }
                self.registered.retain(|_, key| *key != action_key);
                if self.holder.is_some_and(|holder| !self.registered.contains_key(holder)) {
                    self.holder = Some(path);
                }
            }
        }
        good_reply(Vec::new())
    }
}

fn good_reply(data: Vec<u8>) -> ScsiReply {
    ScsiReply { data, ..ScsiReply::default() }
}

/// Returns an incarnation of `host`. A host gets a new incarnation, and a new key, each time it restarts.
fn incarnation(host: u8, run: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [run; 8])
}

/// Creates a driver that runs on the host `sender_name` and controls the disk access of `fenced_host`.
fn driver(
    storage: &FakeStorage,
    sender_name: &'static str,
    luns: &[&str],
    fenced_host: u8,
    sender: Incarnation,
) -> ScsiDriver<FakeFabric> {
    let luns: Vec<String> = luns.iter().map(|&lun| lun.to_owned()).collect();
    let config = ScsiConfig::new(reservations(&luns), "edge", HostId::new(fenced_host).unwrap());
    ScsiDriver::new(
        config,
        Some(FenceSender { incarnation: sender, is_first_since_boot: true }),
        storage.fabric_of(sender_name),
    )
}

async fn run(
    driver: &mut ScsiDriver<FakeFabric>,
    command: DeviceCommand,
    target: Incarnation,
) -> Result<DeviceResponse, DeviceError> {
    let warrant = Warrant { target_incarnation: Some(target), ..(Instant::now() + TIMEOUT).into() };
    driver.run(command, warrant).await
}

/// Registers the hosts a and b on each disk, and returns the driver with which b fences a. The paths `a1` and
/// `b2` work, and `b1` has the fault `b1_fault`.
async fn set_up_two_hosts(
    luns: &[&'static str],
    b1_fault: PathFault,
) -> (FakeStorage, ScsiDriver<FakeFabric>) {
    let storage = FakeStorage::default();
    for lun in luns {
        storage.add_path("a1", lun, PathFault::None);
        storage.add_path("b2", lun, PathFault::None);
    }
    for (name, host) in [("a", 0), ("b", 1)] {
        let sender = incarnation(host, 1);
        let mut driver = driver(&storage, name, luns, host, sender);
        assert_eq!(run(&mut driver, DeviceCommand::On, sender).await, Ok(DeviceResponse::Acknowledged));
    }
    for lun in luns {
        // Insert the path at the front, so that the driver tries it first.
        storage.state().paths.insert(0, PathState { name: "b1", lun, fault: b1_fault });
        let key_of_b = ReservationKey::for_incarnation("edge", incarnation(1, 1));
        storage.state().disks.get_mut(lun).unwrap().registered.insert("b1", key_of_b);
    }
    let driver_for_a = driver(&storage, "b", luns, 0, incarnation(1, 1));
    storage.state().orders.clear();
    (storage, driver_for_a)
}

#[tokio::test]
async fn a_fence_uses_the_second_path_if_the_first_one_fails() {
    for fault in [PathFault::Dead, PathFault::LosesOrders, PathFault::Failover] {
        let (_storage, mut driver_for_a) = set_up_two_hosts(&LUNS, fault).await;
        assert_eq!(
            run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
            Ok(DeviceResponse::Acknowledged)
        );
        assert_eq!(
            run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off))
        );
    }
}

/// SAFE-4: a path that has missed the identity check could lead to a different disk.
#[tokio::test]
async fn no_order_is_sent_on_a_path_whose_disk_was_not_identified() {
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::DropsFirst(1)).await;
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(
        storage.state().orders,
        ["b2"],
        "b1 missed the identity check, so it must not be used even though it has recovered"
    );
}

#[tokio::test]
async fn an_order_whose_reply_is_lost_still_isolates_the_host() {
    let (_storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::LosesAnswers).await;
    // The order is executed through `b1`, so the retry through `b2` finds no key to remove.
    let outcome = run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await;
    assert!(matches!(outcome, Err(DeviceError::Unreachable { .. })), "{outcome:?}");
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
}

#[tokio::test]
async fn a_partial_isolation_is_not_reported_as_a_refusal() {
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS, PathFault::Dead).await;
    storage.state().disks.get_mut(LUNS[1]).unwrap().rejects_preempt = true;
    let outcome = run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await.unwrap_err();
    assert!(
        matches!(&outcome, DeviceError::MalformedResponse { detail } if detail.contains("not from all")),
        "{outcome}"
    );
    assert_eq!(
        storage
            .keys(LUNS[0])
            .iter()
            .filter(|key| **key == ReservationKey::for_incarnation("edge", incarnation(0, 1)))
            .count(),
        0
    );
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );

    // The second disk can also fail before the order, when its keys are read.
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS, PathFault::Dead).await;
    storage.state().disks.get_mut(LUNS[1]).unwrap().rejects_read_keys = true;
    let outcome = run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await.unwrap_err();
    assert!(
        matches!(&outcome, DeviceError::MalformedResponse { detail } if detail.contains("not from all")),
        "{outcome}"
    );

    // If the first disk rejects the order, nothing has changed, and the error is a plain refusal.
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::Dead).await;
    storage.state().disks.get_mut(LUNS[0]).unwrap().rejects_preempt = true;
    let outcome = run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await;
    assert!(matches!(outcome, Err(DeviceError::Refused { .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_host_does_not_register_while_one_of_its_paths_is_dead() {
    let storage = FakeStorage::default();
    storage.add_path("a1", LUNS[0], PathFault::None);
    storage.add_path("a2", LUNS[0], PathFault::Dead);
    let mut driver = driver(&storage, "a", &LUNS[..1], 0, incarnation(0, 1));
    assert!(matches!(
        run(&mut driver, DeviceCommand::On, incarnation(0, 1)).await,
        Err(DeviceError::Unreachable { .. })
    ));
    assert!(storage.state().orders.is_empty());
}

#[tokio::test]
async fn a_stale_key_reads_as_on_until_the_next_incarnation_removes_it() {
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::Dead).await;
    let stale_key = ReservationKey::for_incarnation("edge", incarnation(0, 9));
    storage.state().disks.get_mut(LUNS[0]).unwrap().registered.insert("a0", stale_key);
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        "the stale key on path a0 still allows writes"
    );
    let mut driver = driver(&storage, "a", &LUNS[..1], 0, incarnation(0, 2));
    assert_eq!(
        run(&mut driver, DeviceCommand::On, incarnation(0, 2)).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(
        run(&mut driver, DeviceCommand::Read, incarnation(0, 2)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
    assert!(!storage.keys(LUNS[0]).contains(&stale_key));

    // A delayed fence of the previous incarnation does not affect the new one, which still reads as on.
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::AlreadyInState)
    );
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
}

#[tokio::test]
async fn no_further_command_is_sent_while_one_hangs_in_the_kernel() {
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::Dead).await;
    storage.state().command_count = 0;
    *storage.is_hanging.lock().unwrap() = true;
    for _ in 0..3 {
        let deadline = Instant::now() + Duration::from_millis(20);
        let outcome = driver_for_a.run(DeviceCommand::Read, deadline.into()).await;
        assert!(matches!(outcome, Err(DeviceError::NoAnswer { .. })), "{outcome:?}");
    }
    assert!(storage.state().command_count <= 1);
    {
        // Hold the state lock, so that a blocked command cannot miss the notification.
        let _state = storage.state();
        *storage.is_hanging.lock().unwrap() = false;
        storage.resumed.notify_all();
    }
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
}

/// A host has no key if it joined before the fence device was configured, or while the cluster was in shadow
/// mode, in which the cluster only observes. The hosts get their keys by restarting one by one, and those
/// without a key must keep their access in the meantime.
#[tokio::test]
async fn a_disk_in_use_is_reserved_by_the_last_host_that_registers() {
    let storage = FakeStorage::default();
    let hosts = [("a", 0), ("b", 1), ("c", 2)];
    for (name, _) in hosts {
        storage.add_path(name, LUNS[0], PathFault::None);
    }
    let luns = [LUNS[0].to_owned()];
    let users = hosts.map(|(name, host)| DiskUser {
        name: name.to_owned(),
        host: HostId::new(host).unwrap(),
        settings: reservations(&luns),
    });
    for (name, host) in hosts {
        let mut config = ScsiConfig::new(reservations(&luns), "edge", HostId::new(host).unwrap());
        config.disk_users = users.to_vec();
        let sender = incarnation(host, 2);

        // `VerifyPath` must succeed in shadow mode, because `palisade start` leaves shadow mode only if every
        // device passes that check.
        let shadow_config = ScsiConfig { is_shadow_mode: true, ..config.clone() };
        let mut shadow_driver = ScsiDriver::new(shadow_config, None, storage.fabric_of(name));
        let verification = run(&mut shadow_driver, DeviceCommand::VerifyPath, sender).await;
        assert!(
            matches!(
                verification,
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { reading: DeviceReading::Unknown, .. }))
            ),
            "{verification:?}"
        );

        let restarted_sender = Some(FenceSender { incarnation: sender, is_first_since_boot: false });
        let mut driver = ScsiDriver::new(config, restarted_sender, storage.fabric_of(name));
        let deadline = Instant::now() + TIMEOUT;
        let warrant =
            Warrant { target_incarnation: Some(sender), has_other_members: true, ..deadline.into() };
        assert_eq!(driver.run(DeviceCommand::On, warrant).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut driver, DeviceCommand::Read, sender).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
        let expected_holder = if name == "c" { Some("c") } else { None };
        assert_eq!(storage.state().disks[LUNS[0]].holder, expected_holder);
        let verification = run(&mut driver, DeviceCommand::VerifyPath, sender).await;
        match name {
            "a" => assert!(verification.unwrap_err().to_string().contains("Not registered: b, c.")),
            "b" => assert!(verification.unwrap_err().to_string().contains("Not registered: c.")),
            _ => assert!(matches!(verification, Ok(DeviceResponse::PathVerified(_)))),
        }
    }
}

/// Returns storage whose disk has lost its reservation and all keys. The hosts a, b and c have two paths
/// each.
fn restarted_storage() -> FakeStorage {
    let storage = FakeStorage::default();
    for name in ["a1", "a2", "b1", "b2", "c1", "c2"] {
        storage.add_path(name, LUNS[0], PathFault::None);
    }
    storage
}

/// Creates the driver with which `host` registers its own paths.
fn own_driver(storage: &FakeStorage, host: u8) -> ScsiDriver<FakeFabric> {
    let luns = [LUNS[0].to_owned()];
    let id = |host| HostId::new(host).unwrap();
    let mut config = ScsiConfig::new(reservations(&luns), "edge", id(host));
    config.disk_users = (0..3)
        .map(|host| DiskUser { name: host.to_string(), host: id(host), settings: reservations(&luns) })
        .collect();
    let sender = FenceSender { incarnation: incarnation(host, 1), is_first_since_boot: true };
    ScsiDriver::new(config, Some(sender), storage.fabric_of(["a", "b", "c"][usize::from(host)]))
}

/// Makes `host` perform its part of restoring the reservation, in a cluster that consists of `members`.
async fn renew_reservation(
    storage: &FakeStorage,
    host: u8,
    members: &[u8],
) -> Result<DeviceResponse, DeviceError> {
    let writers = members.iter().map(|host| incarnation(*host, 1)).collect();
    own_driver(storage, host)
        .run(DeviceCommand::On, Warrant { protected_writers: writers, ..(Instant::now() + TIMEOUT).into() })
        .await
}

fn is_disk_reserved(storage: &FakeStorage) -> bool {
    storage.state().disks[LUNS[0]].holder.is_some()
}

/// The disk is reserved as soon as hosts a and b have registered. Host c need not register, because it is not
/// a member, and neither does host 7, which does not use the disk.
#[tokio::test]
async fn the_last_member_that_registers_again_reserves_the_disk() {
    let storage = restarted_storage();
    for host in [0, 0, 1] {
        let verification =
            run(&mut own_driver(&storage, host), DeviceCommand::VerifyPath, incarnation(host, 1)).await;
        assert!(matches!(verification, Err(DeviceError::NotReserved { .. })), "{verification:?}");
        assert_eq!(renew_reservation(&storage, host, &[0, 1, 7]).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(is_disk_reserved(&storage), host == 1);
    }
    assert_eq!(
        storage.keys(LUNS[0]),
        [0, 0, 1, 1].map(|host| ReservationKey::for_incarnation("edge", incarnation(host, 1)))
    );

    // If the disk keeps its keys and loses only the reservation, one order restores it.
    storage.state().disks.get_mut(LUNS[0]).unwrap().holder = None;
    storage.state().orders.clear();
    assert_eq!(renew_reservation(&storage, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(is_disk_reserved(&storage));
    assert_eq!(storage.state().orders, ["a1"]);
}

#[tokio::test]
async fn safe_1_a_member_that_was_isolated_does_not_register_again() {
    let (storage, mut driver_for_a) = set_up_two_hosts(&LUNS[..1], PathFault::None).await;
    assert_eq!(
        run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await,
        Ok(DeviceResponse::Acknowledged)
    );
    storage.state().orders.clear();
    assert_eq!(renew_reservation(&storage, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(storage.state().orders.is_empty());
}

/// Host a needs four orders to register again, and the test delays each of them in turn. Meanwhile, host b
/// reserves the disk and isolates a if it can. The delayed order then reaches the disk.
#[tokio::test]
async fn safe_1_a_delayed_order_does_not_undo_an_isolation() {
    for orders_before_delay in 0..4 {
        let storage = restarted_storage();
        storage.state().delay_order_after = Some(orders_before_delay);
        assert!(renew_reservation(&storage, 0, &[0, 1]).await.is_err());
        assert_eq!(renew_reservation(&storage, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let mut driver_for_a = driver(&storage, "b", &LUNS[..1], 0, incarnation(1, 1));
        assert!(run(&mut driver_for_a, DeviceCommand::Off, incarnation(0, 1)).await.is_ok());
        let before = run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await;
        let (path, request) = storage.state().delayed_order.take().unwrap();
        storage.state().disks.get_mut(LUNS[0]).unwrap().execute(path, LUNS[0], &request);
        let after = run(&mut driver_for_a, DeviceCommand::Read, incarnation(0, 1)).await;
        assert!(
            before != Ok(DeviceResponse::Reading(DeviceReading::Off)) || after == before,
            "after {orders_before_delay} commands"
        );
    }
}

#[tokio::test]
async fn a_member_that_was_interrupted_finishes_its_registration() {
    for orders_before_delay in 0..4 {
        let storage = restarted_storage();
        storage.state().delay_order_after = Some(orders_before_delay);
        assert!(renew_reservation(&storage, 0, &[0, 1]).await.is_err());
        assert_eq!(renew_reservation(&storage, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let mut driver = own_driver(&storage, 0);
        assert!(matches!(
            run(&mut driver, DeviceCommand::VerifyPath, incarnation(0, 1)).await,
            Err(DeviceError::NotReserved { .. })
        ));
        assert_eq!(renew_reservation(&storage, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let verification = run(&mut driver, DeviceCommand::VerifyPath, incarnation(0, 1)).await;
        assert!(
            matches!(
                verification,
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { reading: DeviceReading::On, .. }))
            ),
            "{orders_before_delay}: {verification:?}"
        );
    }
}

#[tokio::test]
async fn no_disk_is_reserved_while_a_member_cannot_register_one_of_its_paths() {
    let storage = restarted_storage();
    storage.add_path("a3", LUNS[0], PathFault::Dead);
    assert!(matches!(renew_reservation(&storage, 0, &[0, 1]).await, Err(DeviceError::Unreachable { .. })));
    assert_eq!(renew_reservation(&storage, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(!is_disk_reserved(&storage));
}
