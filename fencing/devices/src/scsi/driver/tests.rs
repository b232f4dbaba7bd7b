//! Paths that fail in ways that no real target does when asked to: against **a fake of ours**, a logical unit in memory that does
//! persistent reservations as far as the driver goes. Real targets: `fencing/devices/tests/peers/scsi.rs`.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use palisade_proto::HostId;
use tokio::time::Instant;

use super::super::codec::{ScsiReply, ScsiRequest};
use super::super::io_path::ScsiPath;
use super::*;
use crate::configured::reservations;

const DEADLINE: Duration = Duration::from_secs(5);
const LUN: [&str; 2] = ["naa.6001405aaaaaaaaa", "naa.6001405bbbbbbbbb"];

/// What stands on one logical unit.
#[derive(Default)]
struct Unit {
    registered: BTreeMap<&'static str, ReservationKey>,
    holder: Option<&'static str>,
    /// Refuses PREEMPT AND ABORT.
    cannot_abort: bool,
}

/// How a path fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathFault {
    Well,
    Dead,
    /// It is not there for the first so many commands.
    Late(u32),
    /// Inquiries are answered, orders are lost.
    LosesOrders,
    /// Orders are carried out, and their answers are lost.
    LosesAnswers,
    /// Its controller hands over to the other one: NOT READY, ASYMMETRIC ACCESS STATE TRANSITION to all but inquiries.
    Failover,
}

#[derive(Default)]
struct State {
    units: BTreeMap<&'static str, Unit>,
    ways: Vec<(&'static str, &'static str, PathFault)>,
    /// Orders that came, by path.
    orders: Vec<&'static str>,
    asked: u32,
    /// The next order after so many is held up on its way, and ends up in `late`.
    holds_up_after: Option<usize>,
    late: Option<(&'static str, ScsiRequest)>,
}

#[derive(Clone, Default)]
struct World {
    state: Arc<(Mutex<State>, Condvar)>,
    /// Every command waits until this is let go.
    hangs: Arc<Mutex<bool>>,
}

impl World {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.0.lock().unwrap()
    }

    fn path(&self, name: &'static str, lun: &'static str, way: PathFault) {
        let mut state = self.state();
        state.units.entry(lun).or_default();
        state.ways.push((name, lun, way));
    }

    fn keys(&self, lun: &str) -> Vec<ReservationKey> {
        self.state().units[lun].registered.values().copied().collect()
    }
}

struct Route {
    world: World,
    name: &'static str,
    lun: &'static str,
}

/// The paths whose names begin with the host's.
struct Of(World, &'static str);

impl StorageFabric for Of {
    fn paths(&self, lun: &str) -> Result<Vec<super::IoPath>, DeviceError> {
        let state = self.0.state();
        let ours = state.ways.iter().filter(|(name, of, _)| *of == lun && name.starts_with(self.1));
        let route = |name, lun| super::IoPath::Scsi(Box::new(Route { world: self.0.clone(), name, lun }));
        Ok(ours.map(|(name, lun, _)| route(name, lun)).collect())
    }
}

impl ScsiPath for Route {
    fn name(&self) -> &str {
        self.name
    }

    fn execute(&mut self, request: &ScsiRequest) -> Result<ScsiReply, DeviceError> {
        let mut state = self.world.state();
        state.asked += 1;
        while *self.world.hangs.lock().unwrap() {
            state = self.world.state.1.wait(state).unwrap();
        }
        let lost = || Err(DeviceError::Unreachable { error: "no answer".into() });
        let order = !request.data_out.is_empty();
        let sent = state.orders.len();
        let way =
            state.ways.iter_mut().find(|(name, lun, _)| (*name, *lun) == (self.name, self.lun)).unwrap();
        match &mut way.2 {
            PathFault::Dead => return lost(),
            PathFault::Late(left @ 1..) => {
                *left -= 1;
                return lost();
            }
            PathFault::LosesOrders if order => return lost(),
            PathFault::Failover if request.cdb.first() != Some(&0x12) => {
                return Ok(ScsiReply { status: 0x02, sense: vec![0x72, 0x02, 0x04, 0x0a], data: Vec::new() });
            }
            PathFault::Well
            | PathFault::Late(_)
            | PathFault::LosesOrders
            | PathFault::LosesAnswers
            | PathFault::Failover => {}
        }
        let loses = way.2 == PathFault::LosesAnswers && order;
        if order && state.holds_up_after.take_if(|orders| *orders == sent).is_some() {
            state.late = Some((self.name, request.clone()));
            return lost();
        }
        if order {
            state.orders.push(self.name);
        }
        let unit = state.units.get_mut(self.lun).unwrap();
        let reply = unit.carry_out(self.name, self.lun, request);
        if loses { lost() } else { Ok(reply) }
    }
}

impl Unit {
    fn carry_out(&mut self, path: &'static str, lun: &str, request: &ScsiRequest) -> ScsiReply {
        let good = |data: Vec<u8>| ScsiReply { data, ..ScsiReply::default() };
        let listed = |body: Vec<u8>| {
            good([&[0, 0, 0, 1][..], &u32::try_from(body.len()).unwrap().to_be_bytes(), &body].concat())
        };
        let conflict = ScsiReply { status: 0x18, ..ScsiReply::default() };
        let key = |at: usize| ReservationKey(request.data_out[at..at + 8].try_into().unwrap());
        match (request.cdb[0], request.cdb[1]) {
            (0x12, _) => {
                let digits = lun.strip_prefix("naa.").unwrap();
                let name = hex::decode(&digits[..16]).unwrap();
                good([&[0, 0x83, 0, 12, 1, 3, 0, 8][..], &name].concat())
            }
            (0x5e, 0) => listed(self.registered.values().flat_map(|key| key.0).collect()),
            (0x5e, 1) => match self.holder.and_then(|holder| self.registered.get(holder)) {
                Some(holder) => listed([&holder.0[..], &[0, 0, 0, 0, 0, 5, 0, 0]].concat()),
                None => listed(Vec::new()),
            },
            (0x5e, _) => good(vec![0, 8, 1, 0x80, 0x20, 1, 0, 0]),
            (_, 6) => {
                self.registered.insert(path, key(8));
                good(Vec::new())
            }
            (_, _) if self.registered.get(path) != Some(&key(0)) => conflict,
            (_, 0) => {
                self.registered.insert(path, key(8));
                good(Vec::new())
            }
            (_, 1) => {
                self.holder = self.holder.or(Some(path));
                good(Vec::new())
            }
            (_, _) if self.cannot_abort => ScsiReply {
                status: 2,
                sense: vec![0x70, 0, 5, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x24, 0],
                data: vec![],
            },
            // SPC-4 5.13.11.2.4: a key that nobody has is a conflict.
            (_, _) if !self.registered.values().any(|other| *other == key(8)) => conflict,
            (_, _) => {
                self.registered.retain(|_, other| *other != key(8));
                if self.holder.is_some_and(|holder| !self.registered.contains_key(holder)) {
                    self.holder = Some(path);
                }
                good(Vec::new())
            }
        }
    }
}

fn life(host: u8, life: u8) -> Incarnation {
    Incarnation::new(HostId::new(host).unwrap(), [life; 8])
}

fn device(world: &World, paths: &'static str, luns: &[&str], host: u8, me: Incarnation) -> ScsiDriver<Of> {
    let luns: Vec<String> = luns.iter().map(|&lun| lun.to_owned()).collect();
    let config = ScsiConfig::new(reservations(&luns), "edge", HostId::new(host).unwrap());
    ScsiDriver::new(
        config,
        Some(FenceSender { incarnation: me, is_first_since_boot: true }),
        Of(world.clone(), paths),
    )
}

async fn run(
    device: &mut ScsiDriver<Of>,
    command: DeviceCommand,
    whom: Incarnation,
) -> Result<DeviceResponse, DeviceError> {
    let warrant = Warrant { target_incarnation: Some(whom), ..(Instant::now() + DEADLINE).into() };
    device.run(command, warrant).await
}

/// Hosts 0 (`a`, to be cut) and 1 (`b`), registered on each logical unit by one path; b has another one that goes `second`.
async fn two_hosts(luns: &[&'static str], second: PathFault) -> (World, ScsiDriver<Of>) {
    let world = World::default();
    for lun in luns {
        world.path("a1", lun, PathFault::Well);
        world.path("b2", lun, PathFault::Well);
    }
    for (paths, host) in [("a", 0), ("b", 1)] {
        let me = life(host, 1);
        let mut own = device(&world, paths, luns, host, me);
        assert_eq!(run(&mut own, DeviceCommand::On, me).await, Ok(DeviceResponse::Acknowledged));
    }
    for lun in luns {
        // First in the order in which paths are tried.
        world.state().ways.insert(0, ("b1", lun, second));
        let mine = ReservationKey::for_incarnation("edge", life(1, 1));
        world.state().units.get_mut(lun).unwrap().registered.insert("b1", mine);
    }
    let of_a = device(&world, "b", luns, 0, life(1, 1));
    world.state().orders.clear();
    (world, of_a)
}

#[tokio::test]
async fn a_dead_path_does_not_keep_the_other_one_from_cutting() {
    for way in [PathFault::Dead, PathFault::LosesOrders, PathFault::Failover] {
        let (_world, mut of_a) = two_hosts(&LUN, way).await;
        assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off))
        );
    }
}

/// SAFE-4: it may lead elsewhere by now.
#[tokio::test]
async fn a_path_that_did_not_say_whose_it_is_gets_no_order() {
    let (world, mut of_a) = two_hosts(&LUN[..1], PathFault::Late(1)).await;
    assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        world.state().orders,
        ["b2"],
        "b1 was silent when it was asked for its name, and answers since"
    );
}

#[tokio::test]
async fn an_order_whose_answer_is_lost_is_in_doubt_and_the_reading_tells() {
    let (_world, mut of_a) = two_hosts(&LUN[..1], PathFault::LosesAnswers).await;
    // By b1 it was carried out; by b2 there is nothing left to take.
    let outcome = run(&mut of_a, DeviceCommand::Off, life(0, 1)).await;
    assert!(matches!(outcome, Err(DeviceError::Unreachable { .. })), "{outcome:?}");
    assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(
        run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
}

#[tokio::test]
async fn a_host_that_lost_one_of_two_units_is_never_told_to_have_lost_none() {
    let (world, mut of_a) = two_hosts(&LUN, PathFault::Dead).await;
    world.state().units.get_mut(LUN[1]).unwrap().cannot_abort = true;
    let outcome = run(&mut of_a, DeviceCommand::Off, life(0, 1)).await.unwrap_err();
    assert!(
        matches!(&outcome, DeviceError::MalformedResponse { detail } if detail.contains("not from all")),
        "{outcome}"
    );
    assert_eq!(
        world
            .keys(LUN[0])
            .iter()
            .filter(|key| **key == ReservationKey::for_incarnation("edge", life(0, 1)))
            .count(),
        0
    );
    assert_eq!(
        run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
    // With the first unit alone it is a plain refusal.
    let (world, mut of_a) = two_hosts(&LUN[..1], PathFault::Dead).await;
    world.state().units.get_mut(LUN[0]).unwrap().cannot_abort = true;
    let outcome = run(&mut of_a, DeviceCommand::Off, life(0, 1)).await;
    assert!(matches!(outcome, Err(DeviceError::Refused { .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_host_does_not_begin_with_a_path_that_it_could_not_register() {
    let world = World::default();
    world.path("a1", LUN[0], PathFault::Well);
    world.path("a2", LUN[0], PathFault::Dead);
    let mut own = device(&world, "a", &LUN[..1], 0, life(0, 1));
    assert!(matches!(
        run(&mut own, DeviceCommand::On, life(0, 1)).await,
        Err(DeviceError::Unreachable { .. })
    ));
    assert!(world.state().orders.is_empty());
}

#[tokio::test]
async fn what_earlier_lives_left_is_cleared_and_a_key_of_any_of_them_is_no_off() {
    let (world, mut of_a) = two_hosts(&LUN[..1], PathFault::Dead).await;
    let old = ReservationKey::for_incarnation("edge", life(0, 9));
    world.state().units.get_mut(LUN[0]).unwrap().registered.insert("a0", old);
    assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        "by a0"
    );
    let mut own = device(&world, "a", &LUN[..1], 0, life(0, 2));
    assert_eq!(run(&mut own, DeviceCommand::On, life(0, 2)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        run(&mut own, DeviceCommand::Read, life(0, 2)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
    assert!(!world.keys(LUN[0]).contains(&old));
    // A late order for the life before takes nothing from this one, and is no proof about it.
    assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(
        run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
}

#[tokio::test]
async fn a_command_that_hangs_in_the_kernel_is_joined_by_no_second() {
    let (world, mut of_a) = two_hosts(&LUN[..1], PathFault::Dead).await;
    world.state().asked = 0;
    *world.hangs.lock().unwrap() = true;
    for _ in 0..3 {
        let soon = Instant::now() + Duration::from_millis(20);
        let outcome = of_a.run(DeviceCommand::Read, soon.into()).await;
        assert!(matches!(outcome, Err(DeviceError::NoAnswer { .. })), "{outcome:?}");
    }
    assert!(world.state().asked <= 1);
    {
        // With the state held: whoever waits has seen it or will be told.
        let _state = world.state();
        *world.hangs.lock().unwrap() = false;
        world.state.1.notify_all();
    }
    assert_eq!(
        run(&mut of_a, DeviceCommand::Read, life(0, 1)).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
}

/// Hosts that became members without a key, in shadow mode or before they had the device, lose nothing while one after the other restarts.
#[tokio::test]
async fn a_disk_in_use_is_reserved_by_the_last_host_that_registers() {
    let world = World::default();
    let hosts = [("a", 0), ("b", 1), ("c", 2)];
    hosts.iter().for_each(|(name, _)| world.path(name, LUN[0], PathFault::Well));
    let luns = [LUN[0].to_owned()];
    let users = hosts.map(|(name, host)| (name.to_owned(), HostId::new(host).unwrap(), reservations(&luns)));
    for (name, host) in hosts {
        let mut config = ScsiConfig::new(reservations(&luns), "edge", HostId::new(host).unwrap());
        config.disk_users = users.to_vec();
        let me = life(host, 2);
        // `palisade start` ends shadow mode only once every path works.
        let trial = ScsiConfig { is_shadow_mode: true, ..config.clone() };
        let mut trial = ScsiDriver::new(trial, None, Of(world.clone(), name));
        let seen = run(&mut trial, DeviceCommand::VerifyPath, me).await;
        assert!(
            matches!(
                seen,
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { reading: DeviceReading::Unknown, .. }))
            ),
            "{seen:?}"
        );
        let me_again = Some(FenceSender { incarnation: me, is_first_since_boot: false });
        let mut own = ScsiDriver::new(config, me_again, Of(world.clone(), name));
        let deadline = Instant::now() + DEADLINE;
        let warrant = Warrant { target_incarnation: Some(me), has_other_members: true, ..deadline.into() };
        assert_eq!(own.run(DeviceCommand::On, warrant).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut own, DeviceCommand::Read, me).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
        assert_eq!(world.state().units[LUN[0]].holder, (name == "c").then_some("c"));
        let proven = run(&mut own, DeviceCommand::VerifyPath, me).await;
        match name {
            "a" => assert!(proven.unwrap_err().to_string().contains("Not registered: b, c.")),
            "b" => assert!(proven.unwrap_err().to_string().contains("Not registered: c.")),
            _ => assert!(matches!(proven, Ok(DeviceResponse::PathVerified(_)))),
        }
    }
}

/// Hosts a, b and c with two paths each, on a disk that has lost its reservation and all keys.
fn restarted_target() -> World {
    let world = World::default();
    for name in ["a1", "a2", "b1", "b2", "c1", "c2"] {
        world.path(name, LUN[0], PathFault::Well);
    }
    world
}

fn own_device(world: &World, host: u8) -> ScsiDriver<Of> {
    let luns = [LUN[0].to_owned()];
    let id = |host| HostId::new(host).unwrap();
    let mut config = ScsiConfig::new(reservations(&luns), "edge", id(host));
    config.disk_users = (0..3).map(|host| (host.to_string(), id(host), reservations(&luns))).collect();
    let me = FenceSender { incarnation: life(host, 1), is_first_since_boot: true };
    ScsiDriver::new(config, Some(me), Of(world.clone(), ["a", "b", "c"][usize::from(host)]))
}

/// `host` does its part, and counts these hosts as members.
async fn renew(world: &World, host: u8, members: &[u8]) -> Result<DeviceResponse, DeviceError> {
    let writers = members.iter().map(|host| life(*host, 1)).collect();
    own_device(world, host)
        .run(DeviceCommand::On, Warrant { protected_writers: writers, ..(Instant::now() + DEADLINE).into() })
        .await
}

fn has_holder(world: &World) -> bool {
    world.state().units[LUN[0]].holder.is_some()
}

/// Host c is off or isolated, and host 7 does not use the disk.
#[tokio::test]
async fn the_last_member_that_registers_again_reserves_the_disk() {
    let world = restarted_target();
    for host in [0, 0, 1] {
        let tested = run(&mut own_device(&world, host), DeviceCommand::VerifyPath, life(host, 1)).await;
        assert!(matches!(tested, Err(DeviceError::NotReserved { .. })), "{tested:?}");
        assert_eq!(renew(&world, host, &[0, 1, 7]).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(has_holder(&world), host == 1);
    }
    assert_eq!(
        world.keys(LUN[0]),
        [0, 0, 1, 1].map(|host| ReservationKey::for_incarnation("edge", life(host, 1)))
    );
    // Only the reservation is lost.
    world.state().units.get_mut(LUN[0]).unwrap().holder = None;
    world.state().orders.clear();
    assert_eq!(renew(&world, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(has_holder(&world));
    assert_eq!(world.state().orders, ["a1"]);
}

#[tokio::test]
async fn safe_1_a_member_that_was_isolated_does_not_register_again() {
    let (world, mut of_a) = two_hosts(&LUN[..1], PathFault::Well).await;
    assert_eq!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await, Ok(DeviceResponse::Acknowledged));
    world.state().orders.clear();
    assert_eq!(renew(&world, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(world.state().orders.is_empty());
}

/// Host a hangs in each of its commands in turn. Host b reserves and isolates it if it can, and then the command arrives.
#[tokio::test]
async fn safe_1_a_late_command_of_a_member_never_undoes_its_isolation() {
    for sent in 0..4 {
        let world = restarted_target();
        world.state().holds_up_after = Some(sent);
        assert!(renew(&world, 0, &[0, 1]).await.is_err());
        assert_eq!(renew(&world, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let mut of_a = device(&world, "b", &LUN[..1], 0, life(1, 1));
        assert!(run(&mut of_a, DeviceCommand::Off, life(0, 1)).await.is_ok());
        let before = run(&mut of_a, DeviceCommand::Read, life(0, 1)).await;
        let (path, request) = world.state().late.take().unwrap();
        world.state().units.get_mut(LUN[0]).unwrap().carry_out(path, LUN[0], &request);
        let after = run(&mut of_a, DeviceCommand::Read, life(0, 1)).await;
        assert!(
            before != Ok(DeviceResponse::Reading(DeviceReading::Off)) || after == before,
            "after {sent} commands"
        );
    }
}

#[tokio::test]
async fn a_member_that_was_interrupted_finishes_its_registration() {
    for sent in 0..4 {
        let world = restarted_target();
        world.state().holds_up_after = Some(sent);
        assert!(renew(&world, 0, &[0, 1]).await.is_err());
        assert_eq!(renew(&world, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let mut own = own_device(&world, 0);
        assert!(matches!(
            run(&mut own, DeviceCommand::VerifyPath, life(0, 1)).await,
            Err(DeviceError::NotReserved { .. })
        ));
        assert_eq!(renew(&world, 0, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
        let tested = run(&mut own, DeviceCommand::VerifyPath, life(0, 1)).await;
        assert!(
            matches!(
                tested,
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { reading: DeviceReading::On, .. }))
            ),
            "{sent}: {tested:?}"
        );
    }
}

#[tokio::test]
async fn no_disk_is_reserved_while_a_member_cannot_register_one_of_its_paths() {
    let world = restarted_target();
    world.path("a3", LUN[0], PathFault::Dead);
    assert!(matches!(renew(&world, 0, &[0, 1]).await, Err(DeviceError::Unreachable { .. })));
    assert_eq!(renew(&world, 1, &[0, 1]).await, Ok(DeviceResponse::Acknowledged));
    assert!(!has_holder(&world));
}
