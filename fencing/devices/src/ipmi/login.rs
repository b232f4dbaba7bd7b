//! Logs in to a baseboard management controller (BMC) over UDP (IPMI 2.0 section 13.15).
//!
//! A login *handshake* has three round trips: Open Session, and two for the key exchange, which is called
//! RAKP. Retransmission alone is not reliable, because a BMC whose response was lost may ignore the repeated
//! request. If a step stays unanswered, a new handshake therefore starts in parallel, with its own socket,
//! session id and random numbers. The first handshake that completes provides the session. [`login`] keeps
//! trying until it has a session or a definite error, so the caller must enforce a deadline.
//!
//! A BMC has only a few session slots, and a lost response to Open Session leaves one slot occupied until the
//! half-open session expires. A login that is not urgent therefore retransmits the RAKP steps before it
//! starts another handshake.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use palisade_ladder::DeviceError;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{self, Instant};

use super::ping::connect_udp;
use super::rakp::{self, LoginDenial, LoginStepError, RakpLogin, status, status_name};
use super::rmcp::{self, DiscardReason, MAX_DATAGRAM_LEN, PayloadType};
use super::session::IpmiSession;
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use super::{IpmiConfig, Settings};

/// How long a handshake waits for the response to one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);
/// The initial delay before another handshake starts, if the BMC is known to be fast. Silence then probably
/// means packet loss, so the delay is short. The delay doubles after every third handshake.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(1600);
/// The initial delay before another handshake starts, if the BMC's speed is unknown. The BMC may be
/// overloaded, and each handshake would add to its load, so the delay is long and doubles every time.
const UNKNOWN_LATENCY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long to keep waiting for a valid response after the BMC has denied a login step. A denial is not
/// authenticated, so it could be forged.
const DENIAL_GRACE_PERIOD: Duration = Duration::from_millis(200);
/// The login fails after this many authentication failures. A single failure can come from a damaged
/// datagram, but many attempts would get the account locked.
const MAX_AUTH_FAILURES: u32 = 2;
/// The login fails after this many transient errors, such as those from a BMC that is restarting.
const MAX_TRANSIENT_ERRORS: u32 = 3;
/// The delay after the first transient error. The delay doubles after each one.
const INITIAL_TRANSIENT_ERROR_DELAY: Duration = Duration::from_millis(100);
/// A BMC truncates a password to this length if it was set in the format of IPMI 1.5 (section 22.30).
const IPMI_1_5_PASSWORD_LEN: usize = 16;
/// How many times a RAKP step is retransmitted under [`LoginPriority::SaveSessionSlots`].
const MAX_STEP_RETRANSMISSIONS: u32 = 3;

/// Chooses between a fast login and one that uses few of the BMC's session slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginPriority {
    /// A fence is waiting for the login.
    Speed,
    /// The login is for a periodic check, which must not use up the slots that a fence may need.
    SaveSessionSlots,
}

/// A step of the handshake, named after the response that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStep {
    OpenSession,
    RakpMessage2,
    RakpMessage4,
}

impl LoginStep {
    const fn name(self) -> &'static str {
        match self {
            Self::OpenSession => "Open Session",
            Self::RakpMessage2 => "RAKP message 2",
            Self::RakpMessage4 => "RAKP message 4",
        }
    }

    const fn response_type(self) -> PayloadType {
        match self {
            Self::OpenSession => PayloadType::OpenSessionResponse,
            Self::RakpMessage2 => PayloadType::Rakp2,
            Self::RakpMessage4 => PayloadType::Rakp4,
        }
    }
}

/// The reason why a handshake has ended without a session.
enum HandshakeError {
    Timeout,
    Unreachable(io::Error),
    Denied(LoginStep, LoginDenial),
    /// The BMC seems to have restarted the handshake because of a duplicated request. The BMC's denial
    /// therefore does not mean that the credentials are wrong.
    Restarted,
    NoRandomness,
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Unreachable(error)
    }
}

/// The longest time that the BMC has taken for a login step, or `None` if it has not answered one yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LoginLatency(Option<Duration>);

impl LoginLatency {
    fn record(&mut self, latency: Duration) {
        self.0 = Some(self.0.unwrap_or_default().max(latency));
    }

    /// Returns how long to wait for a response before trying again, after `earlier_attempts` attempts.
    fn retry_delay(self, earlier_attempts: u32) -> Duration {
        let delay = match self.0 {
            None => UNKNOWN_LATENCY_RETRY_DELAY.saturating_mul(1 << earlier_attempts.min(8)),
            Some(latency) => {
                let backoff = MIN_RETRY_DELAY.saturating_mul(1 << (earlier_attempts / 3).min(8));
                backoff.min(MAX_RETRY_DELAY).max(latency * 3)
            }
        };
        delay.min(STEP_TIMEOUT)
    }
}

/// The progress that a running handshake reports to [`login`].
enum HandshakeEvent {
    StepSent(LoginStep),
    StepAnswered { step: LoginStep, handshake_id: u32, latency: Duration },
    Discarded(DiscardReason),
}

/// Runs handshakes until one yields a session, or the login has definitely failed. Updates `known_latency`
/// with the observed response times.
pub(super) async fn login(
    config: &IpmiConfig,
    priority: LoginPriority,
    known_latency: &mut LoginLatency,
    diagnosis: &mut IpmiTimeoutDiagnosis,
) -> Result<IpmiSession, DeviceError> {
    let (event_tx, mut event_rx) = mpsc::unbounded_channel();
    let mut handshakes = Vec::new();
    let mut handshakes_started = 0u32;
    let mut next_handshake_at = Instant::now();
    let mut failures = FailureCounts::new();
    let mut max_step_latency = Duration::ZERO;
    let mut max_retransmissions = match priority {
        LoginPriority::Speed => 0,
        LoginPriority::SaveSessionSlots => MAX_STEP_RETRANSMISSIONS,
    };
    loop {
        let result = tokio::select! {
            biased;
            Some(event) = event_rx.recv() => {
                match event {
                    HandshakeEvent::StepSent(step) => diagnosis.note_step_sent(step),
                    HandshakeEvent::StepAnswered { step, handshake_id, latency } => {
                        diagnosis.note_step_answered(step);
                        if latency >= MIN_RETRY_DELAY {
                            // The BMC is slow, so cancel the other handshakes to reduce its load.
                            handshakes.retain(|(id, _)| *id == handshake_id);
                        }
                        max_step_latency = max_step_latency.max(latency);
                        known_latency.record(max_step_latency);
                        // Give this handshake time for its next step, including any retransmissions.
                        let delay_factor = if max_retransmissions == 0 { 1 } else { max_retransmissions + 2 };
                        let delay = known_latency.retry_delay(handshakes_started) * delay_factor;
                        next_handshake_at = next_handshake_at.max(Instant::now() + delay);
                    }
                    HandshakeEvent::Discarded(reason) => diagnosis.note_discarded(reason),
                }
                continue;
            }
            result = first_completed(&mut handshakes) => result,
            () = time::sleep_until(next_handshake_at) => {
                let handshake = Handshake {
                    id: handshakes_started,
                    events: event_tx.clone(),
                    previous_response: None,
                    latency: *known_latency,
                    max_retransmissions,
                    has_retransmitted: false,
                };
                handshakes.push((handshakes_started, Box::pin(handshake.run(config))));
                next_handshake_at = Instant::now() + known_latency.retry_delay(handshakes_started);
                handshakes_started = handshakes_started.saturating_add(1);
                continue;
            }
        };
        let failure = match result {
            Ok(session) => {
                *known_latency = LoginLatency(Some(max_step_latency));
                return Ok(session);
            }
            Err(HandshakeError::Timeout) => continue,
            Err(HandshakeError::Restarted) => {
                // This BMC does not tolerate duplicated requests, so start over without retransmissions.
                next_handshake_at = Instant::now();
                max_retransmissions = 0;
                continue;
            }
            Err(HandshakeError::Unreachable(error)) => {
                diagnosis.note_unreachable(&error);
                LoginFailure::Transient(DeviceError::Unreachable { error: error.to_string() })
            }
            Err(HandshakeError::Denied(step, denial)) => classify_denial(config, step, denial),
            Err(HandshakeError::NoRandomness) => LoginFailure::Permanent(DeviceError::Unreachable {
                error: "the kernel provides no random bytes".into(),
            }),
        };
        let delay = failures.record(failure)?;
        next_handshake_at = Instant::now() + delay;
    }
}

/// Waits for the first future that completes, and removes it from `running`. Never completes if `running` is
/// empty.
async fn first_completed<F: Future + Unpin>(running: &mut Vec<(u32, F)>) -> F::Output {
    poll_fn(|context| {
        for index in 0..running.len() {
            if let Some((_, future)) = running.get_mut(index)
                && let Poll::Ready(output) = Pin::new(future).poll(context)
            {
                drop(running.swap_remove(index));
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    })
    .await
}

/// A failed handshake, classified by whether another attempt could succeed.
enum LoginFailure {
    Permanent(DeviceError),
    /// The credentials are wrong, or a datagram was damaged.
    Authentication(DeviceError),
    Transient(DeviceError),
}

/// Limits the retries after failed handshakes.
struct FailureCounts {
    auth_failures: u32,
    transient_errors: u32,
    transient_error_delay: Duration,
}

impl FailureCounts {
    fn new() -> Self {
        Self { auth_failures: 0, transient_errors: 0, transient_error_delay: INITIAL_TRANSIENT_ERROR_DELAY }
    }

    /// Counts `failure`. Returns the delay before the next attempt, or the error if the login should give up.
    fn record(&mut self, failure: LoginFailure) -> Result<Duration, DeviceError> {
        match failure {
            LoginFailure::Permanent(error) => Err(error),
            LoginFailure::Authentication(error) => {
                self.auth_failures += 1;
                if self.auth_failures >= MAX_AUTH_FAILURES {
                    return Err(error);
                }
                Ok(Duration::ZERO)
            }
            LoginFailure::Transient(error) => {
                self.transient_errors += 1;
                if self.transient_errors >= MAX_TRANSIENT_ERRORS {
                    return Err(error);
                }
                let delay = self.transient_error_delay;
                self.transient_error_delay *= 2;
                Ok(delay)
            }
        }
    }
}

fn classify_denial(config: &IpmiConfig, step: LoginStep, denial: LoginDenial) -> LoginFailure {
    match denial {
        LoginDenial::AlgorithmMismatch(chosen) => LoginFailure::Permanent(DeviceError::NoCommonCipher {
            detail: format!(
                "cipher suite {} was requested, but the BMC chose the algorithms {chosen:02x?}",
                config.settings.cipher_suite.number()
            ),
        }),
        LoginDenial::AuthCodeMismatch => {
            let name = step.name();
            let description = match step {
                LoginStep::RakpMessage2 if config.password.len() > IPMI_1_5_PASSWORD_LEN => format!(
                    "{name}: the password is wrong, or the BMC has stored only its first {IPMI_1_5_PASSWORD_LEN} bytes"
                ),
                LoginStep::OpenSession | LoginStep::RakpMessage2 => format!("{name}: the password is wrong"),
                LoginStep::RakpMessage4 => format!("{name}: the Kg key is wrong"),
            };
            LoginFailure::Authentication(DeviceError::LoginRefused { step: description })
        }
        LoginDenial::ErrorStatus(code) => classify_error_status(&config.settings, step, code),
    }
}

fn classify_error_status(settings: &Settings, step: LoginStep, code: u8) -> LoginFailure {
    let description = format!("{}: {code:#04x} {}", step.name(), status_name(code));
    let suite = settings.cipher_suite.number();
    if status::CIPHER_SUITE_ERRORS.contains(&code) {
        return LoginFailure::Permanent(DeviceError::NoCommonCipher {
            detail: format!("the BMC rejected cipher suite {suite}: {description}"),
        });
    }
    match (code, step) {
        // Open Session carries no user name, so a role error here means that the cipher suite is disabled for
        // this privilege level.
        (status::INVALID_ROLE | status::UNAUTHORIZED_ROLE, LoginStep::OpenSession) => {
            LoginFailure::Permanent(DeviceError::NoCommonCipher {
                detail: format!(
                    "the BMC does not allow {} privilege with cipher suite {suite}: {description}. Run `ipmitool lan print` to see the limit of each suite",
                    settings.privilege.name()
                ),
            })
        }
        (status::INVALID_ROLE | status::UNAUTHORIZED_ROLE, _) => {
            LoginFailure::Permanent(privilege_too_low(settings, &description))
        }
        (status::NO_RESOURCES, _) => LoginFailure::Transient(DeviceError::Refused {
            code: format!(
                "{description}. Its session table is full. Run `ipmitool session info all` on the BMC's host to find the program that is leaking sessions"
            ),
        }),
        // The BMC has dropped the half-open session, because it is restarting or another client took the
        // slot.
        (status::INVALID_SESSION_ID | status::INACTIVE_SESSION_ID | status::NO_RESOURCES_FOR_ROLE, _) => {
            LoginFailure::Transient(DeviceError::Refused { code: description })
        }
        (_, LoginStep::OpenSession) => LoginFailure::Permanent(DeviceError::Refused {
            code: format!(
                "{description}. Check that cipher suite {suite} is enabled in the BMC, or change `cipher_suite`"
            ),
        }),
        // A request that was damaged in transit also causes this status.
        (status::INVALID_INTEGRITY_CHECK, LoginStep::RakpMessage2 | LoginStep::RakpMessage4) => {
            LoginFailure::Authentication(DeviceError::LoginRefused { step: description })
        }
        (_, LoginStep::RakpMessage2 | LoginStep::RakpMessage4) => {
            LoginFailure::Permanent(DeviceError::LoginRefused { step: description })
        }
    }
}

pub(super) fn privilege_too_low(settings: &Settings, reason: &str) -> DeviceError {
    let needed = settings.privilege.name();
    DeviceError::PrivilegeTooLow { detail: format!("the BMC account needs {needed} privilege: {reason}") }
}

/// Tells the BMC to free the half-open session if the handshake fails or is cancelled. The BMC would
/// otherwise keep the slot occupied for a minute.
struct AbortGuard<'a> {
    socket: &'a UdpSocket,
    abort_message: &'a [u8],
}

impl AbortGuard<'_> {
    fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        let _ = self.socket.try_send(self.abort_message);
    }
}

/// The state of one handshake.
struct Handshake {
    id: u32,
    events: mpsc::UnboundedSender<HandshakeEvent>,
    /// The type and the body of the response to the previous step.
    previous_response: Option<(PayloadType, Vec<u8>)>,
    latency: LoginLatency,
    /// How many times each RAKP step may be retransmitted.
    max_retransmissions: u32,
    has_retransmitted: bool,
}

impl Handshake {
    async fn run(mut self, config: &IpmiConfig) -> Result<IpmiSession, HandshakeError> {
        let random = rakp::random_bytes::<21>().map_err(|_| HandshakeError::NoRandomness)?;
        let [tag, id0, id1, id2, id3, console_random @ ..] = *random;
        let settings = &config.settings;
        let login = RakpLogin {
            suite: settings.cipher_suite,
            user: settings.user.as_bytes(),
            password: config.password.expose(),
            kg: config.kg.as_ref().map(|kg| kg.expose()),
            privilege: settings.privilege.number(),
            tag,
            // The session id 0 is reserved for packets outside a session.
            console_session_id: u32::from_le_bytes([id0, id1, id2, id3]).max(1),
            console_random,
        };
        let socket = connect_udp(settings.address).await?;

        let request = rmcp::frame_login(PayloadType::OpenSessionRequest, &login.open_session_request());
        let parse = |body: &[u8]| login.parse_open_session(body);
        let bmc_session_id = self.run_step(&socket, LoginStep::OpenSession, &request, parse).await?;
        let abort_message = rmcp::frame_login(PayloadType::Rakp3, &login.abort_message(bmc_session_id));

        let request = rmcp::frame_login(PayloadType::Rakp1, &login.message_1(bmc_session_id));
        let parse = |body: &[u8]| login.verify_message_2(bmc_session_id, body);
        let guard = AbortGuard { socket: &socket, abort_message: &abort_message };
        let challenge = self.run_step(&socket, LoginStep::RakpMessage2, &request, parse).await?;
        guard.disarm();

        // Create the session before the last step. If only the last response is lost, the BMC already has a
        // complete session. Dropping `session` then logs out, which frees the slot.
        let session = IpmiSession::new(
            socket,
            settings.address,
            login.session_keys(&challenge),
            login.console_session_id,
            bmc_session_id,
            challenge.guid,
        );
        let request = rmcp::frame_login(PayloadType::Rakp3, &login.message_3(bmc_session_id, &challenge));
        let parse = |body: &[u8]| login.verify_message_4(bmc_session_id, &challenge, body);
        let guard = AbortGuard { socket: session.socket(), abort_message: &abort_message };
        match self.run_step(session.socket(), LoginStep::RakpMessage4, &request, parse).await {
            Ok(_) => {}
            // A BMC that has accepted message 3 does not repeat message 4. The session can be used anyway,
            // because the first authenticated response in the session also proves that the keys match.
            Err(HandshakeError::Timeout) if self.max_retransmissions > 0 => {}
            Err(error) => return Err(error),
        }
        guard.disarm();
        Ok(session)
    }

    /// Sends `request`, and waits for a response that `parse` accepts. A denial counts only if no valid
    /// response follows within [`DENIAL_GRACE_PERIOD`].
    async fn run_step<T>(
        &mut self,
        socket: &UdpSocket,
        step: LoginStep,
        request: &[u8],
        parse: impl Fn(&[u8]) -> Result<T, LoginStepError>,
    ) -> Result<T, HandshakeError> {
        let mut sent_at = Instant::now();
        // Open Session is never retransmitted, because each transmission can occupy another slot.
        let mut retransmissions_left =
            if step == LoginStep::OpenSession { 0 } else { self.max_retransmissions };
        socket.send(request).await?;
        self.report(HandshakeEvent::StepSent(step));
        let mut deadline = sent_at + STEP_TIMEOUT;
        let mut buffer = [0; MAX_DATAGRAM_LEN + 1];
        let mut error_at_deadline = HandshakeError::Timeout;
        let mut bmc_has_restarted_handshake = false;
        loop {
            let retransmit_at = sent_at + self.latency.retry_delay(0);
            let will_retransmit = retransmissions_left > 0 && retransmit_at < deadline;
            let wake_at = if will_retransmit { retransmit_at } else { deadline };
            let Ok(received) = time::timeout_at(wake_at, socket.recv(&mut buffer)).await else {
                if !will_retransmit {
                    return Err(error_at_deadline);
                }
                sent_at = Instant::now();
                retransmissions_left -= 1;
                self.has_retransmitted = true;
                socket.send(request).await?;
                // The handshake can succeed without message 4, so do not wait long for it.
                if retransmissions_left == 0 && step == LoginStep::RakpMessage4 {
                    deadline = sent_at + self.latency.retry_delay(0);
                }
                continue;
            };
            let datagram = buffer.get(..received?).unwrap_or_default();
            bmc_has_restarted_handshake |= self.contradicts_previous_response(datagram);
            let body = rmcp::parse_login(step.response_type(), datagram);
            match body.map_err(LoginStepError::from).and_then(&parse) {
                Ok(value) => {
                    self.latency.record(sent_at.elapsed());
                    self.report(HandshakeEvent::StepAnswered {
                        step,
                        handshake_id: self.id,
                        latency: sent_at.elapsed(),
                    });
                    self.previous_response = body.ok().map(|body| (step.response_type(), body.to_vec()));
                    return Ok(value);
                }
                Err(LoginStepError::Ignore(reason)) => self.report(HandshakeEvent::Discarded(reason)),
                Err(LoginStepError::Denied(_)) if bmc_has_restarted_handshake || self.has_retransmitted => {
                    return Err(HandshakeError::Restarted);
                }
                Err(LoginStepError::Denied(denial)) => {
                    error_at_deadline = HandshakeError::Denied(step, denial);
                    retransmissions_left = 0;
                    deadline = deadline.min(Instant::now() + DENIAL_GRACE_PERIOD);
                }
            }
        }
    }

    fn report(&self, event: HandshakeEvent) {
        // This cannot fail, because `login` owns both the receiver and this handshake.
        let _ = self.events.send(event);
    }

    /// Returns whether `datagram` is a second, different response to the previous step.
    fn contradicts_previous_response(&self, datagram: &[u8]) -> bool {
        self.previous_response.as_ref().is_some_and(|(payload_type, previous_body)| {
            rmcp::parse_login(*payload_type, datagram).is_ok_and(|body| body != previous_body.as_slice())
        })
    }
}
