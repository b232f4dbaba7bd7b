//! A device's task, on a device that does as the test says: who goes first, what is cancelled, what is published.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_devices::fault::{DeviceFault, FaultyDevice};
use palisade_devices::{FenceDriver, PathCheckSchedule, SendDeadline, Warrant, spawn};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::Instant;

type Log = Arc<Mutex<Vec<&'static str>>>;

/// Takes as long as it is told, and keeps a log.
struct Scripted {
    log: Log,
    prove_takes: Duration,
    off_takes: Duration,
    login: Result<(), DeviceError>,
}

impl Scripted {
    fn new(log: &Log) -> Self {
        let quick = Duration::from_millis(1);
        Self { log: Arc::clone(log), prove_takes: quick, off_takes: quick, login: Ok(()) }
    }
}

/// Says when a command was dropped before its end.
struct Unfinished(Log, bool);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.1 {
            self.0.lock().unwrap().push("dropped");
        }
    }
}

impl FenceDriver for Scripted {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let mut unfinished = Unfinished(Arc::clone(&self.log), false);
        let (name, takes, response) = match command {
            DeviceCommand::Off => ("off", self.off_takes, DeviceResponse::Acknowledged),
            DeviceCommand::On => ("on", Duration::ZERO, DeviceResponse::Acknowledged),
            DeviceCommand::Read => ("read", Duration::ZERO, DeviceResponse::Reading(DeviceReading::Off)),
            DeviceCommand::VerifyPath => ("prove", self.prove_takes, DeviceResponse::PathVerified(proven())),
        };
        self.log.lock().unwrap().push(name);
        let ended = tokio::time::timeout_at(warrant.deadline, tokio::time::sleep(takes)).await;
        unfinished.1 = true;
        ended.map_err(|_| DeviceError::NoAnswer { waited_ms: 0 })?;
        self.login.clone()?;
        Ok(response)
    }

    async fn close(&mut self, _deadline: Instant) {
        self.log.lock().unwrap().push("close");
    }
}

fn proven() -> VerifiedFencePath {
    VerifiedFencePath { identity: DeviceIdentity("a1".into()), may_fence: true, reading: DeviceReading::On }
}

fn every(seconds: u64) -> Option<PathCheckSchedule> {
    let deadline = Duration::from_secs(60);
    Some(PathCheckSchedule { interval: Duration::from_secs(seconds), timeout: deadline, keeps_session: true })
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

#[tokio::test(start_paused = true)]
async fn an_order_goes_before_a_proof_that_hangs_and_the_proof_is_made_up_for() {
    let log = Log::default();
    let device = Scripted { prove_takes: Duration::from_secs(3600), ..Scripted::new(&log) };
    let handle = spawn(device, every(10));
    tokio::time::sleep(Duration::from_secs(1)).await; // paused time: lets the proof begin
    let started = Instant::now();
    assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Ok(DeviceResponse::Acknowledged));
    assert!(started.elapsed() < Duration::from_millis(10), "{:?}", started.elapsed());
    assert_eq!(*log.lock().unwrap(), ["prove", "dropped", "off"]);
    // A path without any proof would be an unknown one for minutes.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "dropped", "off", "prove"]);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_answer_cancels_the_command() {
    let log = Log::default();
    let device = Scripted { off_takes: Duration::from_secs(3600), ..Scripted::new(&log) };
    let handle = spawn(device, None);
    let far = Instant::now() + Duration::from_secs(7200);
    let gone = tokio::time::timeout(Duration::from_secs(1), handle.run(DeviceCommand::Off, far)).await;
    assert!(gone.is_err());
    assert_eq!(
        handle.run(DeviceCommand::Read, soon()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "dropped", "read"]);
}

#[tokio::test(start_paused = true)]
async fn an_order_that_waited_out_its_deadline_is_never_sent() {
    let log = Log::default();
    // Ends a little after the deadline of the second order, while its sender still waits for word.
    let device = Scripted { off_takes: Duration::from_millis(5200), ..Scripted::new(&log) };
    let handle = spawn(device, None);
    let long = handle.run(DeviceCommand::Off, Instant::now() + Duration::from_secs(20));
    let late = handle.run(DeviceCommand::On, soon());
    let (long, late) = tokio::join!(long, late);
    assert_eq!(long, Ok(DeviceResponse::Acknowledged));
    assert!(matches!(late, Err(DeviceError::NoAnswer { .. })), "{late:?}");
    assert_eq!(
        handle.run(DeviceCommand::Read, soon()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "read"]);
}

#[tokio::test(start_paused = true)]
async fn the_path_is_proven_at_once_and_then_at_its_pace() {
    let log = Log::default();
    let handle = spawn(Scripted::new(&log), every(10));
    let mut health = handle.health();
    assert!(health.borrow().last_result.is_none(), "nothing is known before the first proof");
    let mut at = Vec::new();
    for _ in 0..20 {
        health.changed().await.unwrap();
        assert_eq!(health.borrow().last_result, Some(Ok(proven())));
        at.push(health.borrow().verified_at.unwrap());
    }
    for pair in at.windows(2) {
        let apart = pair[1] - pair[0];
        assert!((7500..=10_010).contains(&apart.as_millis()), "{apart:?}");
    }
    assert!(at.windows(3).any(|w| w[1] - w[0] != w[2] - w[1]), "never the same rhythm");
}

#[tokio::test(start_paused = true)]
async fn the_pace_can_change() {
    let log = Log::default();
    let handle = spawn(Scripted::new(&log), None);
    let mut health = handle.health();
    handle.set_schedule(every(10));
    let started = Instant::now();
    health.changed().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(1), "at once");
    health.changed().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(11));
    handle.set_schedule(None);
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "prove"]);
}

#[tokio::test(start_paused = true)]
async fn a_path_that_does_not_work_is_tried_again_within_a_minute() {
    let log = Log::default();
    let down = DeviceError::Unreachable { error: "no route".into() };
    let device = Scripted { login: Err(down), ..Scripted::new(&log) };
    let handle = spawn(device, every(300));
    let mut health = handle.health();
    health.changed().await.unwrap();
    let failed = Instant::now();
    health.changed().await.unwrap();
    assert!(failed.elapsed() < Duration::from_secs(61), "{:?}", failed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_refused_login_is_tried_ever_more_slowly() {
    let log = Log::default();
    let refused = DeviceError::LoginRefused { step: "RAKP message 2".into() };
    let device = Scripted { login: Err(refused.clone()), ..Scripted::new(&log) };
    let handle = spawn(device, every(10));
    let mut health = handle.health();
    let started = Instant::now();
    for _ in 0..5 {
        health.changed().await.unwrap();
        assert_eq!(health.borrow().last_result, Some(Err(refused.clone())));
        assert!(health.borrow().verified_at.is_none());
    }
    let took = started.elapsed();
    assert!(took > Duration::from_secs(150), "an account must not be locked by us: {took:?}");
}

#[tokio::test(start_paused = true)]
async fn an_order_in_between_makes_no_refused_login_come_sooner() {
    let log = Log::default();
    let device = Scripted {
        prove_takes: Duration::from_secs(5),
        login: Err(DeviceError::LoginRefused { step: "RAKP message 2".into() }),
        ..Scripted::new(&log)
    };
    let handle = spawn(device, every(60));
    let mut health = handle.health();
    health.changed().await.unwrap();
    while log.lock().unwrap().len() < 2 {
        tokio::time::sleep(Duration::from_secs(1)).await; // paused time: until the second proof has begun
    }
    assert!(handle.run(DeviceCommand::Off, soon()).await.is_err());
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "prove", "dropped", "off"]);
}

#[tokio::test(start_paused = true)]
async fn orders_do_not_lock_an_account_either() {
    let log = Log::default();
    let refused = DeviceError::LoginRefused { step: "Sessions: 401".into() };
    let device = Scripted { login: Err(refused.clone()), ..Scripted::new(&log) };
    let handle = spawn(device, None);
    for _ in 0..5 {
        assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Err(refused.clone()));
    }
    assert_eq!(*log.lock().unwrap(), ["off", "off"], "then it rests");
    tokio::time::sleep(Duration::from_secs(31)).await; // paused time: the rest
    for _ in 0..2 {
        assert_eq!(handle.run(DeviceCommand::Read, soon()).await, Err(refused.clone()));
    }
    assert_eq!(*log.lock().unwrap(), ["off", "off", "read"], "one more");
}

#[tokio::test(start_paused = true)]
async fn who_only_looks_now_and_then_keeps_no_session() {
    let log = Log::default();
    let handle =
        spawn(Scripted::new(&log), every(10).map(|pace| PathCheckSchedule { keeps_session: false, ..pace }));
    let mut health = handle.health();
    health.changed().await.unwrap();
    health.changed().await.unwrap();
    assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(*log.lock().unwrap(), ["prove", "close", "prove", "close", "off"]);
}

#[tokio::test(start_paused = true)]
async fn the_task_takes_leave_when_the_last_handle_goes() {
    let log = Log::default();
    let handle = spawn(Scripted::new(&log), every(10));
    let mut health = handle.health();
    health.changed().await.unwrap();
    drop(handle);
    while health.changed().await.is_ok() {}
    assert_eq!(*log.lock().unwrap(), ["prove", "close"]);
}

#[tokio::test(start_paused = true)]
async fn faults_are_injected_and_end_by_the_deadline() {
    let log = Log::default();
    let faulty = FaultyDevice::new(Scripted::new(&log))
        .with_next_fault(Some(DeviceFault::Delay(Duration::from_secs(2))))
        .with_next_fault(Some(DeviceFault::Delay(Duration::from_secs(60))))
        .with_next_fault(Some(DeviceFault::LoseAnswer))
        .with_next_fault(Some(DeviceFault::LoseCommand))
        .with_next_fault(Some(DeviceFault::Garbage))
        .with_next_fault(Some(DeviceFault::Refuse))
        .with_next_fault(None)
        .with_default_fault(DeviceFault::FakeReading(DeviceReading::On));
    let handle = spawn(faulty, None);
    let started = Instant::now();
    assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Ok(DeviceResponse::Acknowledged));
    assert!(started.elapsed() >= Duration::from_secs(2));
    for _ in 0..3 {
        let started = Instant::now();
        let lost = handle.run(DeviceCommand::Off, soon()).await;
        assert!(matches!(lost, Err(DeviceError::NoAnswer { .. })), "{lost:?}");
        assert!(started.elapsed() <= Duration::from_millis(5010));
    }
    assert!(matches!(
        handle.run(DeviceCommand::Off, soon()).await,
        Err(DeviceError::MalformedResponse { .. })
    ));
    assert!(matches!(handle.run(DeviceCommand::Off, soon()).await, Err(DeviceError::Refused { .. })));
    assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(*log.lock().unwrap(), ["off", "off", "off"], "late, its answer lost, and as told");
    assert_eq!(handle.run(DeviceCommand::Off, soon()).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(handle.run(DeviceCommand::Read, soon()).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(log.lock().unwrap().len(), 3, "a lie orders nothing");
}

/// An order that waits behind another one until the quorum is lost is never begun; a reading needs no quorum.
#[tokio::test(start_paused = true)]
async fn safe_2_an_order_that_waited_until_the_quorum_was_lost_is_not_begun() {
    let log = Log::default();
    let device = Scripted { off_takes: Duration::from_secs(2), ..Scripted::new(&log) };
    let handle = spawn(device, None);
    let send_deadline = SendDeadline::new(2, || 1);
    let warrant = || Warrant { send_deadline: Some(send_deadline.clone()), ..soon().into() };
    let first = handle.run(DeviceCommand::Off, warrant());
    let waiting = handle.run(DeviceCommand::Off, warrant());
    let lost = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        send_deadline.expire();
    };
    let (first, waiting, ()) = tokio::join!(first, waiting, lost);
    assert_eq!(first, Ok(DeviceResponse::Acknowledged), "sent while it stood: its answer counts");
    assert_eq!(waiting, Err(DeviceError::Cancelled));
    assert_eq!(
        handle.run(DeviceCommand::Read, soon()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "read"]);
}
