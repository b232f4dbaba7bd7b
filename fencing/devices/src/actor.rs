//! Runs the driver of a fence device in its own task, which executes commands one at a time.
//!
//! A fence device is rarely used, so a wrong password or a broken cable could go unnoticed until a host has
//! to be fenced. While the task is idle, it therefore runs a periodic *path check*, which logs in and
//! verifies the device's identity without switching anything. Commands have priority: a command that arrives
//! during a path check cancels the check.

use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse, VerifiedFencePath};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{self, Instant};

use crate::warrant::no_answer_since;
use crate::{FenceDriver, Warrant};

/// The number of commands that can be queued for one device. A fence issues one command at a time, and the
/// remaining slots are for an operator's commands.
const QUEUE_LEN: usize = 4;
/// The largest factor by which the interval between path checks grows after refused logins. Checks back off
/// because a server's management controller (BMC) locks an account after repeated failed logins.
const MAX_LOGIN_BACKOFF_FACTOR: u32 = 8;
/// The longest interval between checks after a failed check, so that a repair is noticed quickly.
const BROKEN_PATH_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// After this many refused logins, commands fail without trying to log in until [`LOGIN_COOLDOWN`] has
/// passed.
const MAX_REFUSED_LOGINS: u32 = 2;
const LOGIN_COOLDOWN: Duration = Duration::from_secs(30);
/// The delay before a path check that a command has interrupted is repeated.
const INTERRUPTED_CHECK_DELAY: Duration = Duration::from_secs(1);
/// The time allowed for the logout when the task ends. [`DeviceHandle::run`] also waits this long past the
/// deadline of a command, so that it can return the driver's own error instead of a generic timeout.
const GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The time allowed for the logout after a path check. The limit is generous, because each abandoned logout
/// leaks a session on the BMC. A slow logout delays no command, because a new command interrupts the logout.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the path to a device is checked, and how long a check may take.
#[derive(Clone, Copy, Debug)]
pub struct PathCheckSchedule {
    /// The time between two checks. Each interval is randomly shortened by up to a quarter, so that the hosts
    /// of a cluster do not all query one BMC at the same moment.
    pub interval: Duration,
    /// The time limit for one check.
    pub timeout: Duration,
    /// Whether the driver stays logged in between checks. A BMC supports only a few sessions, so only a host
    /// that may have to fence keeps one open.
    pub keeps_session: bool,
}

/// The results of the path checks of one device.
#[derive(Clone, Debug, Default)]
pub struct FencePathHealth {
    /// The time of the last successful check.
    pub verified_at: Option<Instant>,
    /// The result of the last check, or `None` before the first check has finished.
    pub last_result: Option<Result<VerifiedFencePath, DeviceError>>,
}

/// A handle to the task of a device. The task ends when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct DeviceHandle {
    requests: mpsc::Sender<Request>,
    health: watch::Receiver<FencePathHealth>,
    schedule: watch::Sender<Option<PathCheckSchedule>>,
}

#[derive(Debug)]
struct Request {
    command: DeviceCommand,
    warrant: Warrant,
    reply: oneshot::Sender<Result<DeviceResponse, DeviceError>>,
}

/// Spawns a task for `driver` on the current runtime. Without a `schedule`, the task runs no periodic checks.
pub fn spawn<D: FenceDriver + 'static>(driver: D, schedule: Option<PathCheckSchedule>) -> DeviceHandle {
    let (request_tx, request_rx) = mpsc::channel(QUEUE_LEN);
    let (health_tx, health_rx) = watch::channel(FencePathHealth::default());
    let (schedule_tx, schedule_rx) = watch::channel(schedule);
    let task = DeviceTask {
        driver,
        requests: request_rx,
        health: health_tx,
        schedule: schedule_rx,
        login_backoff_factor: 1,
        refused_logins: None,
    };
    tokio::spawn(task.run());
    DeviceHandle { requests: request_tx, health: health_rx, schedule: schedule_tx }
}

impl DeviceHandle {
    /// Executes `command`. The `warrant` holds the command's deadline, and the time-limited permission to
    /// fence. Dropping the future cancels the command.
    ///
    /// # Errors
    /// Returns [`DeviceError::NoAnswer`] if the deadline passes while the command is queued,
    /// [`DeviceError::Cancelled`] if this host loses its quorum before the command is sent, and otherwise the
    /// driver's error.
    pub async fn run(
        &self,
        command: DeviceCommand,
        warrant: impl Into<Warrant>,
    ) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        let warrant = warrant.into();
        let deadline = warrant.deadline;
        let (reply_tx, reply_rx) = oneshot::channel();
        let request = Request { command, warrant, reply: reply_tx };
        let response = time::timeout_at(deadline + GRACE_PERIOD, async {
            self.requests.send(request).await.map_err(|_| DeviceError::Cancelled)?;
            reply_rx.await.map_err(|_| DeviceError::Cancelled)?
        });
        response.await.unwrap_or_else(|_| Err(no_answer_since(started)))
    }

    /// Replaces the schedule of the path checks. The first check of the new schedule runs immediately, so
    /// that a host that has just become responsible for this device is already logged in when it has to
    /// fence.
    pub fn set_schedule(&self, schedule: Option<PathCheckSchedule>) {
        self.schedule.send_replace(schedule);
    }

    /// Returns a receiver that is updated after each path check.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<FencePathHealth> {
        self.health.clone()
    }
}

struct DeviceTask<D> {
    driver: D,
    requests: mpsc::Receiver<Request>,
    health: watch::Sender<FencePathHealth>,
    schedule: watch::Receiver<Option<PathCheckSchedule>>,
    /// The multiplier for the interval between path checks. The value is 1 unless the device refused the
    /// login during the last check.
    login_backoff_factor: u32,
    refused_logins: Option<RefusedLogins>,
}

/// The logins that the device has refused since the last successful command or check.
struct RefusedLogins {
    count: u32,
    last_refused_at: Instant,
    last_error: DeviceError,
}

/// How a periodic path check ended. In the interrupted variants, `None` instead of a request means that the
/// last handle was dropped.
enum PathCheckEnd {
    Completed,
    /// The check has completed, but a request arrived during the logout that follows it.
    LogoutInterrupted(Option<Request>),
    /// A request arrived before the check had a result.
    CheckInterrupted(Option<Request>),
}

impl<D: FenceDriver> DeviceTask<D> {
    async fn run(mut self) {
        let mut next_check = Instant::now();
        loop {
            let has_schedule = self.schedule.borrow().is_some();
            let check_due = async {
                if has_schedule {
                    time::sleep_until(next_check).await;
                } else {
                    std::future::pending::<()>().await;
                }
            };
            let mut check_was_interrupted = false;
            let request = tokio::select! {
                biased;
                request = self.requests.recv() => request,
                Ok(()) = self.schedule.changed() => {
                    next_check = Instant::now();
                    continue;
                }
                () = check_due => {
                    let end = self.run_path_check().await;
                    next_check = self.next_check_time();
                    match end {
                        PathCheckEnd::Completed => continue,
                        PathCheckEnd::LogoutInterrupted(request) => request,
                        PathCheckEnd::CheckInterrupted(request) => {
                            check_was_interrupted = true;
                            request
                        }
                    }
                }
            };
            let Some(request) = request else { break };
            self.handle_request(request).await;
            if check_was_interrupted && !self.is_backing_off() {
                next_check = Instant::now() + INTERRUPTED_CHECK_DELAY;
            }
        }
        self.driver.close(Instant::now() + GRACE_PERIOD).await;
    }

    /// Executes one command. Errors from sending the reply are ignored, because they only mean that the
    /// caller has stopped waiting.
    async fn handle_request(&mut self, mut request: Request) {
        if request.warrant.deadline <= Instant::now() {
            // The deadline passed while the command was queued, so the command must not reach the device.
            let _ = request.reply.send(Err(DeviceError::NoAnswer { waited_ms: 0 }));
            return;
        }
        if !request.warrant.is_authorized() {
            // SAFE-2: this host lost its quorum while the command was queued, so it may no longer fence.
            let _ = request.reply.send(Err(DeviceError::Cancelled));
            return;
        }
        if let Some(refused) = &self.refused_logins
            && refused.count >= MAX_REFUSED_LOGINS
            && refused.last_refused_at.elapsed() < LOGIN_COOLDOWN
        {
            let _ = request.reply.send(Err(refused.last_error.clone()));
            return;
        }
        let result = tokio::select! {
            biased;
            () = request.reply.closed() => return,
            result = self.driver.run(request.command, request.warrant) => result,
        };
        self.track_refused_logins(&result);
        if request.command == DeviceCommand::VerifyPath {
            self.record_path_check(&result);
        }
        let _ = request.reply.send(result);
    }

    /// Checks the path, and logs out unless the schedule keeps the session. A request interrupts either step.
    async fn run_path_check(&mut self) -> PathCheckEnd {
        let Some(schedule) = *self.schedule.borrow() else { return PathCheckEnd::Completed };
        let result = tokio::select! {
            biased;
            request = self.requests.recv() => return PathCheckEnd::CheckInterrupted(request),
            result = self.driver.check_path(schedule.timeout) => result,
        };
        self.track_refused_logins(&result);
        self.record_path_check(&result);
        if schedule.keeps_session {
            return PathCheckEnd::Completed;
        }
        tokio::select! {
            biased;
            request = self.requests.recv() => PathCheckEnd::LogoutInterrupted(request),
            () = self.driver.close(Instant::now() + LOGOUT_TIMEOUT) => PathCheckEnd::Completed,
        }
    }

    fn track_refused_logins(&mut self, result: &Result<DeviceResponse, DeviceError>) {
        match result {
            Err(error @ DeviceError::LoginRefused { .. }) => {
                let count = self.refused_logins.take().map_or(1, |refused| refused.count.saturating_add(1));
                self.refused_logins =
                    Some(RefusedLogins { count, last_refused_at: Instant::now(), last_error: error.clone() });
            }
            Ok(_) => self.refused_logins = None,
            Err(_) => {}
        }
    }

    /// Publishes the result of a path check, and updates the backoff.
    fn record_path_check(&mut self, response: &Result<DeviceResponse, DeviceError>) {
        let result = match response {
            Ok(DeviceResponse::PathVerified(path)) => Ok(path.clone()),
            Ok(
                DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState | DeviceResponse::Reading(_),
            ) => {
                let detail =
                    "internal error: the fence device's driver gave an unexpected response to a test";
                Err(DeviceError::MalformedResponse { detail: detail.into() })
            }
            Err(error) => Err(error.clone()),
        };
        self.login_backoff_factor = if matches!(result, Err(DeviceError::LoginRefused { .. })) {
            (self.login_backoff_factor * 2).min(MAX_LOGIN_BACKOFF_FACTOR)
        } else {
            1
        };
        self.health.send_modify(|health| {
            if result.is_ok() {
                health.verified_at = Some(Instant::now());
            }
            health.last_result = Some(result);
        });
    }

    fn is_backing_off(&self) -> bool {
        self.login_backoff_factor > 1
    }

    fn next_check_time(&self) -> Instant {
        let mut interval = self.schedule.borrow().map_or(Duration::MAX, |schedule| schedule.interval);
        // A broken path is checked more often, unless the extra logins could get the account locked.
        if !self.is_backing_off() && matches!(self.health.borrow().last_result, Some(Err(_))) {
            interval = interval.min(BROKEN_PATH_CHECK_INTERVAL);
        }
        let delay = shorten_randomly(interval).saturating_mul(self.login_backoff_factor);
        Instant::now().checked_add(delay).unwrap_or_else(Instant::now)
    }
}

/// Shortens `interval` by a random amount of up to a quarter.
fn shorten_randomly(interval: Duration) -> Duration {
    let random_byte = ring::rand::generate::<[u8; 1]>(&ring::rand::SystemRandom::new())
        .map_or(0, |random| u32::from(random.expose()[0]));
    let jitter = (interval / 4).saturating_mul(random_byte) / u32::from(u8::MAX);
    interval.saturating_sub(jitter)
}
