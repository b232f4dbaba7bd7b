//! Tests the task that owns a fence device.
//!
//! The task runs commands one at a time. Between commands it runs *path checks*, which verify that the device
//! is reachable and could fence its host. The tests use a scripted driver and Tokio's paused clock, so their
//! sleeps take no real time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_devices::fault::{DeviceFault, FaultyDevice};
use palisade_devices::{FenceDriver, PathCheckSchedule, SendDeadline, Warrant, spawn};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::Instant;

type Log = Arc<Mutex<Vec<&'static str>>>;

/// A driver with configurable delays that logs each call. A path check is logged as `prove`.
struct ScriptedDriver {
    log: Log,
    check_duration: Duration,
    off_duration: Duration,
    /// If this is an error, every command fails with it.
    login_result: Result<(), DeviceError>,
}

impl ScriptedDriver {
    fn new(log: &Log) -> Self {
        let short_duration = Duration::from_millis(1);
        Self {
            log: Arc::clone(log),
            check_duration: short_duration,
            off_duration: short_duration,
            login_result: Ok(()),
        }
    }
}

/// Logs `dropped` if a command's future is dropped before it has finished.
struct CancellationGuard {
    log: Log,
    finished: bool,
}

impl Drop for CancellationGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.log.lock().unwrap().push("dropped");
        }
    }
}

impl FenceDriver for ScriptedDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let mut guard = CancellationGuard { log: Arc::clone(&self.log), finished: false };
        let (name, duration, response) = match command {
            DeviceCommand::Off => ("off", self.off_duration, DeviceResponse::Acknowledged),
            DeviceCommand::On => ("on", Duration::ZERO, DeviceResponse::Acknowledged),
            DeviceCommand::Read => ("read", Duration::ZERO, DeviceResponse::Reading(DeviceReading::Off)),
            DeviceCommand::VerifyPath => {
                ("prove", self.check_duration, DeviceResponse::PathVerified(verified_path()))
            }
        };
        self.log.lock().unwrap().push(name);
        let result = tokio::time::timeout_at(warrant.deadline, tokio::time::sleep(duration)).await;
        guard.finished = true;
        result.map_err(|_| DeviceError::NoAnswer { waited_ms: 0 })?;
        self.login_result.clone()?;
        Ok(response)
    }

    async fn close(&mut self, _deadline: Instant) {
        self.log.lock().unwrap().push("close");
    }
}

fn verified_path() -> VerifiedFencePath {
    VerifiedFencePath { identity: DeviceIdentity("a1".into()), may_fence: true, reading: DeviceReading::On }
}

fn check_every(seconds: u64) -> Option<PathCheckSchedule> {
    let timeout = Duration::from_secs(60);
    Some(PathCheckSchedule { interval: Duration::from_secs(seconds), timeout, keeps_session: true })
}

fn default_deadline() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

#[tokio::test(start_paused = true)]
async fn command_interrupts_a_hanging_path_check() {
    let log = Log::default();
    let device = ScriptedDriver { check_duration: Duration::from_secs(3600), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, check_every(10));
    tokio::time::sleep(Duration::from_secs(1)).await; // Let the first path check begin.
    let started = Instant::now();
    assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Ok(DeviceResponse::Acknowledged));
    assert!(started.elapsed() < Duration::from_millis(10), "{:?}", started.elapsed());
    assert_eq!(*log.lock().unwrap(), ["prove", "dropped", "off"]);
    // The interrupted check is repeated soon. Otherwise the state of the path could stay unknown for minutes.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "dropped", "off", "prove"]);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_future_cancels_the_command() {
    let log = Log::default();
    let device = ScriptedDriver { off_duration: Duration::from_secs(3600), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, None);
    let distant_deadline = Instant::now() + Duration::from_secs(7200);
    let timed_out =
        tokio::time::timeout(Duration::from_secs(1), handle.run(DeviceCommand::Off, distant_deadline)).await;
    assert!(timed_out.is_err());
    assert_eq!(
        handle.run(DeviceCommand::Read, default_deadline()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "dropped", "read"]);
}

#[tokio::test(start_paused = true)]
async fn command_whose_deadline_passes_in_the_queue_is_never_sent() {
    let log = Log::default();
    // The first command ends just after the deadline of the second one, while the second caller is still
    // waiting for a response.
    let device = ScriptedDriver { off_duration: Duration::from_millis(5200), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, None);
    let slow = handle.run(DeviceCommand::Off, Instant::now() + Duration::from_secs(20));
    let queued = handle.run(DeviceCommand::On, default_deadline());
    let (slow, queued) = tokio::join!(slow, queued);
    assert_eq!(slow, Ok(DeviceResponse::Acknowledged));
    assert!(matches!(queued, Err(DeviceError::NoAnswer { .. })), "{queued:?}");
    assert_eq!(
        handle.run(DeviceCommand::Read, default_deadline()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "read"]);
}

#[tokio::test(start_paused = true)]
async fn path_is_checked_immediately_and_then_periodically_with_jitter() {
    let log = Log::default();
    let handle = spawn(ScriptedDriver::new(&log), check_every(10));
    let mut health = handle.health();
    assert!(health.borrow().last_result.is_none(), "there must be no result before the first check");
    let mut check_times = Vec::new();
    for _ in 0..20 {
        health.changed().await.unwrap();
        assert_eq!(health.borrow().last_result, Some(Ok(verified_path())));
        check_times.push(health.borrow().verified_at.unwrap());
    }
    for pair in check_times.windows(2) {
        let interval = pair[1] - pair[0];
        assert!((7500..=10_010).contains(&interval.as_millis()), "{interval:?}");
    }
    // The intervals have jitter, so that hosts do not all contact a BMC at the same time.
    assert!(
        check_times.windows(3).any(|times| times[1] - times[0] != times[2] - times[1]),
        "the interval between checks must vary"
    );
}

#[tokio::test(start_paused = true)]
async fn path_check_schedule_can_be_changed() {
    let log = Log::default();
    let handle = spawn(ScriptedDriver::new(&log), None);
    let mut health = handle.health();
    handle.set_schedule(check_every(10));
    let started = Instant::now();
    health.changed().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(1), "the first check must run immediately");
    health.changed().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(11));
    handle.set_schedule(None);
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "prove"]);
}

#[tokio::test(start_paused = true)]
async fn failed_path_check_is_retried_within_a_minute() {
    let log = Log::default();
    let unreachable = DeviceError::Unreachable { error: "no route".into() };
    let device = ScriptedDriver { login_result: Err(unreachable), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, check_every(300));
    let mut health = handle.health();
    health.changed().await.unwrap();
    let failed_at = Instant::now();
    health.changed().await.unwrap();
    assert!(failed_at.elapsed() < Duration::from_secs(61), "{:?}", failed_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn path_checks_back_off_after_refused_logins() {
    let log = Log::default();
    let refused = DeviceError::LoginRefused { step: "RAKP message 2".into() };
    let device = ScriptedDriver { login_result: Err(refused.clone()), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, check_every(10));
    let mut health = handle.health();
    let started = Instant::now();
    for _ in 0..5 {
        health.changed().await.unwrap();
        assert_eq!(health.borrow().last_result, Some(Err(refused.clone())));
        assert!(health.borrow().verified_at.is_none());
    }
    let elapsed = started.elapsed();
    assert!(
        elapsed > Duration::from_secs(150),
        "retries must be slow enough to avoid an account lockout: {elapsed:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn command_does_not_shorten_the_backoff_after_a_refused_login() {
    let log = Log::default();
    let device = ScriptedDriver {
        check_duration: Duration::from_secs(5),
        login_result: Err(DeviceError::LoginRefused { step: "RAKP message 2".into() }),
        ..ScriptedDriver::new(&log)
    };
    let handle = spawn(device, check_every(60));
    let mut health = handle.health();
    health.changed().await.unwrap();
    while log.lock().unwrap().len() < 2 {
        tokio::time::sleep(Duration::from_secs(1)).await; // Wait for the second path check to begin.
    }
    assert!(handle.run(DeviceCommand::Off, default_deadline()).await.is_err());
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(*log.lock().unwrap(), ["prove", "prove", "dropped", "off"]);
}

#[tokio::test(start_paused = true)]
async fn commands_pause_after_refused_logins_to_avoid_an_account_lockout() {
    let log = Log::default();
    let refused = DeviceError::LoginRefused { step: "Sessions: 401".into() };
    let device = ScriptedDriver { login_result: Err(refused.clone()), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, None);
    for _ in 0..5 {
        assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Err(refused.clone()));
    }
    // After two refused logins, the task pauses and fails commands without calling the driver.
    assert_eq!(
        *log.lock().unwrap(),
        ["off", "off"],
        "only two commands may reach the driver before the pause"
    );
    tokio::time::sleep(Duration::from_secs(31)).await; // Wait until the pause has ended.
    for _ in 0..2 {
        assert_eq!(handle.run(DeviceCommand::Read, default_deadline()).await, Err(refused.clone()));
    }
    assert_eq!(
        *log.lock().unwrap(),
        ["off", "off", "read"],
        "only one command may reach the driver after the pause"
    );
}

#[tokio::test(start_paused = true)]
async fn session_is_closed_after_a_path_check_unless_keeps_session_is_set() {
    let log = Log::default();
    let handle = spawn(
        ScriptedDriver::new(&log),
        check_every(10).map(|schedule| PathCheckSchedule { keeps_session: false, ..schedule }),
    );
    let mut health = handle.health();
    health.changed().await.unwrap();
    health.changed().await.unwrap();
    assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(*log.lock().unwrap(), ["prove", "close", "prove", "close", "off"]);
}

#[tokio::test(start_paused = true)]
async fn driver_is_closed_when_the_last_handle_is_dropped() {
    let log = Log::default();
    let handle = spawn(ScriptedDriver::new(&log), check_every(10));
    let mut health = handle.health();
    health.changed().await.unwrap();
    drop(handle);
    while health.changed().await.is_ok() {}
    assert_eq!(*log.lock().unwrap(), ["prove", "close"]);
}

#[tokio::test(start_paused = true)]
async fn commands_with_injected_faults_end_by_the_deadline() {
    let log = Log::default();
    let faulty = FaultyDevice::new(ScriptedDriver::new(&log))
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
    assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Ok(DeviceResponse::Acknowledged));
    assert!(started.elapsed() >= Duration::from_secs(2));
    for _ in 0..3 {
        let started = Instant::now();
        let response = handle.run(DeviceCommand::Off, default_deadline()).await;
        assert!(matches!(response, Err(DeviceError::NoAnswer { .. })), "{response:?}");
        assert!(started.elapsed() <= Duration::from_millis(5010));
    }
    assert!(matches!(
        handle.run(DeviceCommand::Off, default_deadline()).await,
        Err(DeviceError::MalformedResponse { .. })
    ));
    assert!(matches!(
        handle.run(DeviceCommand::Off, default_deadline()).await,
        Err(DeviceError::Refused { .. })
    ));
    assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Ok(DeviceResponse::Acknowledged));
    // Only three commands reached the driver: the one with the short delay, the one whose response was lost,
    // and the one without a fault.
    assert_eq!(*log.lock().unwrap(), ["off", "off", "off"], "exactly three commands must reach the driver");
    assert_eq!(handle.run(DeviceCommand::Off, default_deadline()).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(
        handle.run(DeviceCommand::Read, default_deadline()).await,
        Ok(DeviceResponse::Reading(DeviceReading::On))
    );
    assert_eq!(log.lock().unwrap().len(), 3, "a faked acknowledgement must not reach the driver");
}

/// A power command is not started if the quorum is lost while the command is queued. A reading needs no
/// quorum.
#[tokio::test(start_paused = true)]
async fn safe_2_queued_command_is_cancelled_when_the_quorum_is_lost() {
    let log = Log::default();
    let device = ScriptedDriver { off_duration: Duration::from_secs(2), ..ScriptedDriver::new(&log) };
    let handle = spawn(device, None);
    let send_deadline = SendDeadline::new(2, || 1);
    let warrant = || Warrant { send_deadline: Some(send_deadline.clone()), ..default_deadline().into() };
    let first = handle.run(DeviceCommand::Off, warrant());
    let queued = handle.run(DeviceCommand::Off, warrant());
    let lose_quorum = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        send_deadline.expire();
    };
    let (first, queued, ()) = tokio::join!(first, queued, lose_quorum);
    assert_eq!(
        first,
        Ok(DeviceResponse::Acknowledged),
        "a command that was sent before the quorum was lost must succeed"
    );
    assert_eq!(queued, Err(DeviceError::Cancelled));
    assert_eq!(
        handle.run(DeviceCommand::Read, default_deadline()).await,
        Ok(DeviceResponse::Reading(DeviceReading::Off))
    );
    assert_eq!(*log.lock().unwrap(), ["off", "read"]);
}
