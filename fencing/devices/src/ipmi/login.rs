//! Logs in to a BMC over UDP: Open Session and RAKP (IPMI 2.0 section 13.15).
//!
//! A BMC may have taken a step and lost its answer, and then take no second one. So if a step goes unanswered, a new exchange begins
//! beside it, with new randomness, new session ids and a new socket; a slow BMC may yet answer the first. Ends only with a session or with
//! a refusal; the deadline is the caller's.
//!
//! A lost answer to Open Session leaves a slot in the BMC that no client can name, until the BMC's time-out. So a check, which has time,
//! first repeats the later steps, and sends as few Open Session as it can.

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
use super::rakp::{self, LoginDenial, LoginStepError, RakpLogin, status_name};
use super::rmcp::{self, DATAGRAM_LEN_MAX, DiscardReason, PayloadType};
use super::session::IpmiSession;
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use super::{IpmiConfig, Settings};

/// How long one step may stay unanswered.
const STEP_LIMIT: Duration = Duration::from_secs(6);
/// From one exchange to the next beside it, at a BMC that is known to be quick: a lossy network wants another try soon. Doubles at every
/// third.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_millis(1600);
/// From one exchange to the next at a BMC of which nothing is known: each further exchange delays a slow one. Doubles each time.
const PAUSE_UNKNOWN: Duration = Duration::from_secs(1);
/// How long a better answer may follow a denial.
const DENIAL_WAIT: Duration = Duration::from_millis(200);
/// Exchanges that fail by a wrong proof before it counts as a refusal. More than one, since a damaged or forged datagram
/// fails so; not many, since BMCs lock accounts.
const WRONG_PROOFS_MAX: u32 = 2;
/// Exchanges that end with "unreachable" or "no room for a session" before they count. A BMC that restarts says both for a while.
const SETBACKS_MAX: u32 = 3;
/// Between such exchanges; doubles.
const SETBACK_PAUSE_FIRST: Duration = Duration::from_millis(100);

/// A BMC keeps no more of a password that was set in the format of IPMI 1.5 (section 22.30).
const SHORT_PASSWORD_MAX: usize = 16;

/// How often a check repeats a step of RAKP.
const REPEATS_MAX: u32 = 3;

/// What matters most in a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginPriority {
    /// A fence waits for it.
    Speed,
    /// It is a check, and must leave the BMC's few slots to a fence.
    SaveSessionSlots,
}

/// Where an exchange stands; in the words of section 13.15.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoginStep {
    OpenSession,
    RakpMessage2,
    Message4,
}

impl LoginStep {
    const fn name(self) -> &'static str {
        match self {
            Self::OpenSession => "Open Session",
            Self::RakpMessage2 => "RAKP message 2",
            Self::Message4 => "RAKP message 4",
        }
    }
}

/// How one exchange ended without a session.
enum Setback {
    Silent,
    Unreachable(io::Error),
    Denied(LoginStep, LoginDenial),
    /// The BMC took a doubled or repeated datagram for a new beginning, and no proof fits any more.
    StartedOver,
    NoRandomness,
}

impl From<io::Error> for Setback {
    fn from(error: io::Error) -> Self {
        Self::Unreachable(error)
    }
}

/// How long this BMC takes for a step of its login, once it has answered one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LoginLatency(Option<Duration>);

impl LoginLatency {
    /// How long an exchange may be silent before another one begins, after so many.
    fn pause(self, begun: u32) -> Duration {
        let pause = match self.0 {
            None => PAUSE_UNKNOWN.saturating_mul(1 << begun.min(8)),
            Some(step) => PAUSE_MIN.saturating_mul(1 << (begun / 3).min(8)).min(PAUSE_MAX).max(step * 3),
        };
        pause.min(STEP_LIMIT)
    }
}

/// What an exchange tells while it goes on.
enum News {
    Asked(LoginStep),
    /// By which exchange, and how long it took.
    Answered(LoginStep, u32, Duration),
    PassedOver(DiscardReason),
}

/// Exchanges until one leaves a session, or until the BMC has refused.
pub(super) async fn login(
    config: &IpmiConfig,
    spare: LoginPriority,
    pace: &mut LoginLatency,
    trouble: &mut IpmiTimeoutDiagnosis,
) -> Result<IpmiSession, DeviceError> {
    let (tell, mut news) = mpsc::unbounded_channel();
    let mut exchanges = Vec::new();
    let mut next = Instant::now();
    let mut pause = SETBACK_PAUSE_FIRST;
    let (mut begun, mut wrong_proofs, mut setbacks) = (0u32, 0, 0);
    let mut slowest = Duration::ZERO;
    let mut repeats = match spare {
        LoginPriority::Speed => 0,
        LoginPriority::SaveSessionSlots => REPEATS_MAX,
    };
    loop {
        let outcome = tokio::select! {
            biased;
            Some(news) = news.recv() => {
                match news {
                    News::Asked(at) => trouble.note_step_sent(at),
                    News::Answered(at, by, took) => {
                        trouble.note_step_answered(at);
                        if took >= PAUSE_MIN {
                            // It has enough to do with one.
                            exchanges.retain(|(number, _)| *number == by);
                        }
                        slowest = slowest.max(took);
                        *pace = LoginLatency(Some(pace.0.unwrap_or_default().max(slowest)));
                        let pauses = if repeats == 0 { 1 } else { repeats + 2 };
                        next = next.max(Instant::now() + pace.pause(begun) * pauses);
                    }
                    News::PassedOver(ignored) => trouble.note_discarded(ignored),
                }
                continue;
            }
            outcome = first_to_end(&mut exchanges) => outcome,
            () = time::sleep_until(next) => {
                let line = Line { number: begun, tell: tell.clone(), previous: None, pace: *pace, repeats, has_repeated: false };
                exchanges.push((begun, Box::pin(exchange(config, line))));
                next = Instant::now() + pace.pause(begun);
                begun = begun.saturating_add(1);
                continue;
            }
        };
        let verdict = match outcome {
            Ok(session) => {
                *pace = LoginLatency(Some(slowest));
                return Ok(session);
            }
            Err(Setback::Silent) => continue,
            Err(Setback::StartedOver) => {
                (next, repeats) = (Instant::now(), 0);
                continue;
            }
            Err(Setback::Unreachable(error)) => {
                trouble.note_unreachable(&error);
                Verdict::Perhaps(DeviceError::Unreachable { error: error.to_string() })
            }
            Err(Setback::Denied(at, denied)) => judge(config, at, denied),
            Err(Setback::NoRandomness) => Verdict::Final(DeviceError::Unreachable {
                error: "the kernel provides no random bytes".into(),
            }),
        };
        match verdict {
            Verdict::Final(failure) => return Err(failure),
            Verdict::WrongProof(failure) => {
                wrong_proofs += 1;
                if wrong_proofs >= WRONG_PROOFS_MAX {
                    return Err(failure);
                }
                next = Instant::now();
            }
            Verdict::Perhaps(failure) => {
                setbacks += 1;
                if setbacks >= SETBACKS_MAX {
                    return Err(failure);
                }
                next = Instant::now() + pause;
                pause *= 2;
            }
        }
    }
}

/// Waits for the first that ends, and takes it out; waits for ever if the list is empty.
async fn first_to_end<F: Future + Unpin>(running: &mut Vec<(u32, F)>) -> F::Output {
    poll_fn(|context| {
        for at in 0..running.len() {
            if let Some((_, one)) = running.get_mut(at)
                && let Poll::Ready(output) = Pin::new(one).poll(context)
            {
                drop(running.swap_remove(at));
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    })
    .await
}

/// Whether a refusal stands.
enum Verdict {
    Final(DeviceError),
    WrongProof(DeviceError),
    Perhaps(DeviceError),
}

fn judge(config: &IpmiConfig, at: LoginStep, denied: LoginDenial) -> Verdict {
    let settings = &config.settings;
    let step = at.name();
    match denied {
        LoginDenial::AlgorithmMismatch(chosen) => Verdict::Final(DeviceError::NoCommonCipher {
            detail: format!(
                "cipher suite {} was requested, but the BMC chose the algorithms {chosen:02x?}",
                settings.cipher_suite.number()
            ),
        }),
        LoginDenial::AuthCodeMismatch => Verdict::WrongProof(DeviceError::LoginRefused {
            step: match at {
                LoginStep::RakpMessage2 if config.password.len() > SHORT_PASSWORD_MAX => format!(
                    "{step}: the password is wrong, or the BMC has stored only its first {SHORT_PASSWORD_MAX} bytes"
                ),
                LoginStep::OpenSession | LoginStep::RakpMessage2 => format!("{step}: the password is wrong"),
                LoginStep::Message4 => format!("{step}: the Kg key is wrong"),
            },
        }),
        LoginDenial::ErrorStatus(status) => {
            let said = format!("{step}: {status:#04x} {}", status_name(status));
            match (status, at) {
                (0x04..=0x07 | 0x10 | 0x11, _) => Verdict::Final(DeviceError::NoCommonCipher {
                    detail: format!(
                        "the BMC rejected cipher suite {}: {said}",
                        settings.cipher_suite.number()
                    ),
                }),
                // No user has been named yet. A BMC says this of a cipher suite that is disabled for the privilege.
                (0x09 | 0x0a, LoginStep::OpenSession) => Verdict::Final(DeviceError::NoCommonCipher {
                    detail: format!(
                        "the BMC does not allow {} privilege with cipher suite {}: {said}. `ipmitool lan print` shows the limit of each suite",
                        settings.privilege.name(),
                        settings.cipher_suite.number()
                    ),
                }),
                (0x09 | 0x0a, _) => Verdict::Final(privilege_too_low(settings, &said)),
                (0x01, _) => Verdict::Perhaps(DeviceError::Refused {
                    code: format!(
                        "{said}. Its table of sessions is full: find the program that logs in and never out, with `ipmitool session info all` on the BMC's host"
                    ),
                }),
                // The BMC forgot the half-open session: it restarts, or another console pushed us out.
                (0x02 | 0x08 | 0x0b, _) => Verdict::Perhaps(DeviceError::Refused { code: said }),
                (_, LoginStep::OpenSession) => Verdict::Final(DeviceError::Refused {
                    code: format!(
                        "{said}. Check that cipher suite {} is enabled in the BMC, or change `cipher_suite`",
                        settings.cipher_suite.number()
                    ),
                }),
                // A damaged message 3 gets 0x0f as well, so it is counted like a wrong proof.
                (0x0f, LoginStep::RakpMessage2 | LoginStep::Message4) => {
                    Verdict::WrongProof(DeviceError::LoginRefused { step: said })
                }
                (_, LoginStep::RakpMessage2 | LoginStep::Message4) => {
                    Verdict::Final(DeviceError::LoginRefused { step: said })
                }
            }
        }
    }
}

pub(super) fn privilege_too_low(settings: &Settings, said: &str) -> DeviceError {
    let needed = settings.privilege.name();
    DeviceError::PrivilegeTooLow { detail: format!("the BMC account needs {needed} privilege: {said}") }
}

/// One whole exchange, from nothing to keys.
async fn exchange(config: &IpmiConfig, mut line: Line) -> Result<IpmiSession, Setback> {
    let secrets = rakp::random_bytes::<21>().map_err(|_| Setback::NoRandomness)?;
    let [tag, i0, i1, i2, i3, console_random @ ..] = *secrets;
    let settings = &config.settings;
    let login = RakpLogin {
        suite: settings.cipher_suite,
        user: settings.user.as_bytes(),
        password: config.password.expose(),
        kg: config.kg.as_ref().map(|kg| kg.expose()),
        privilege: settings.privilege.number(),
        tag,
        console_session: u32::from_le_bytes([i0, i1, i2, i3]).max(1),
        console_random,
    };
    let socket = connect_udp(settings.address).await?;

    let request = rmcp::frame_login(PayloadType::OpenSessionRequest, &login.open_session_request());
    let parse = |body: &[u8]| login.parse_open_session(body);
    let bmc_session =
        line.ask(&socket, LoginStep::OpenSession, &request, PayloadType::OpenSessionResponse, parse).await?;
    let give_up = rmcp::frame_login(PayloadType::Rakp3, &login.abort_message(bmc_session));

    let request = rmcp::frame_login(PayloadType::Rakp1, &login.message_1(bmc_session));
    let parse = |body: &[u8]| login.verify_message_2(bmc_session, body);
    let half_open = HalfOpen { socket: &socket, give_up: &give_up };
    let challenge = line.ask(&socket, LoginStep::RakpMessage2, &request, PayloadType::Rakp2, parse).await?;
    half_open.goes_on();

    // If only the last answer is lost, the BMC has a whole session. This one closes it when it is dropped.
    let session = IpmiSession::new(
        socket,
        settings.address,
        login.session_keys(&challenge),
        login.console_session,
        bmc_session,
        challenge.guid,
    );
    let request = rmcp::frame_login(PayloadType::Rakp3, &login.message_3(bmc_session, &challenge));
    let parse = |body: &[u8]| login.verify_message_4(bmc_session, &challenge, body);
    let half_open = HalfOpen { socket: session.socket(), give_up: &give_up };
    match line.ask(session.socket(), LoginStep::Message4, &request, PayloadType::Rakp4, parse).await {
        // A BMC that has taken message 3 does not send message 4 again. Its first answer in the session proves the same keys.
        Err(Setback::Silent) if line.repeats > 0 => {}
        finished => drop(finished?),
    }
    half_open.goes_on();
    Ok(session)
}

/// Frees the BMC's slot if the exchange fails or is dropped. BMCs have few slots, and keep a forgotten one for a minute.
struct HalfOpen<'a> {
    socket: &'a UdpSocket,
    give_up: &'a [u8],
}

impl HalfOpen<'_> {
    fn goes_on(self) {
        std::mem::forget(self);
    }
}

impl Drop for HalfOpen<'_> {
    fn drop(&mut self) {
        let _ = self.socket.try_send(self.give_up);
    }
}

/// The steps of one exchange.
struct Line {
    number: u32,
    tell: mpsc::UnboundedSender<News>,
    /// The answer to the step before.
    previous: Option<(PayloadType, Vec<u8>)>,
    pace: LoginLatency,
    /// How often each step of RAKP may be repeated.
    repeats: u32,
    has_repeated: bool,
}

impl Line {
    /// Sends one request, and ignores each datagram that does not answer it. A denial is not authenticated, so it stands only
    /// if nothing better follows.
    async fn ask<T>(
        &mut self,
        socket: &UdpSocket,
        at: LoginStep,
        request: &[u8],
        answer: PayloadType,
        parse: impl Fn(&[u8]) -> Result<T, LoginStepError>,
    ) -> Result<T, Setback> {
        let mut sent = Instant::now();
        let mut repeats = if at == LoginStep::OpenSession { 0 } else { self.repeats };
        socket.send(request).await?;
        self.tell(News::Asked(at));
        let mut until = sent + STEP_LIMIT;
        let mut buffer = [0; DATAGRAM_LEN_MAX + 1];
        let mut setback = Setback::Silent;
        let mut started_over = false;
        loop {
            let again = Some(sent + self.pace.pause(0)).filter(|again| repeats > 0 && *again < until);
            let Ok(received) = time::timeout_at(again.unwrap_or(until), socket.recv(&mut buffer)).await
            else {
                if again.is_none() {
                    return Err(setback);
                }
                (sent, repeats, self.has_repeated) = (Instant::now(), repeats - 1, true);
                socket.send(request).await?;
                if repeats == 0 && at == LoginStep::Message4 {
                    until = sent + self.pace.pause(0);
                }
                continue;
            };
            let datagram = buffer.get(..received?).unwrap_or_default();
            started_over |= self.answers_the_previous_step_anew(datagram);
            let body = rmcp::parse_login(answer, datagram);
            match body.map_err(LoginStepError::from).and_then(&parse) {
                Ok(value) => {
                    self.pace = LoginLatency(Some(self.pace.0.unwrap_or_default().max(sent.elapsed())));
                    self.tell(News::Answered(at, self.number, sent.elapsed()));
                    self.previous = body.ok().map(|body| (answer, body.to_vec()));
                    return Ok(value);
                }
                Err(LoginStepError::Ignore(ignored)) => self.tell(News::PassedOver(ignored)),
                Err(LoginStepError::Denied(_)) if started_over || self.has_repeated => {
                    return Err(Setback::StartedOver);
                }
                Err(LoginStepError::Denied(denied)) => {
                    (setback, repeats) = (Setback::Denied(at, denied), 0);
                    until = until.min(Instant::now() + DENIAL_WAIT);
                }
            }
        }
    }

    fn tell(&self, news: News) {
        // The login that listens holds this exchange.
        let _ = self.tell.send(news);
    }

    fn answers_the_previous_step_anew(&self, datagram: &[u8]) -> bool {
        self.previous.as_ref().is_some_and(|(payload, body)| {
            rmcp::parse_login(*payload, datagram).is_ok_and(|anew| anew != body.as_slice())
        })
    }
}
