//! One authenticated session with a BMC: asks, orders, matches answers.
//!
//! An answer counts only if it is authentic, newer than the last one taken, and carries the network function, command and
//! request number of what was asked; everything else is passed over. A request is repeated under a **new** session
//! sequence number (the BMC drops an old one as a replay) and the **same** request number (by which a BMC may know it again).
//!
//! A question may be repeated freely. A power order may not: a BMC that is busy executes every copy in its queue, one after the
//! other, and a late copy of an "off" can undo a later "on". So an order that goes unacknowledged is not repeated; a
//! question follows it instead. Only when that later question is answered is the order taken for lost, and sent again.
//!
//! A BMC that has restarted knows its sessions no more and says nothing to them. A slow one says nothing either, for a while: OpenBMC
//! answers what its network daemon knows at once, and passes every other command on over D-Bus. So a session that is silent is tried
//! by Set Session Privilege Level, which changes nothing there, and the BMC by a knock from outside: see [`Doubt`].
//!
//! Every future here may be dropped at any await: numbers are taken before they are used and never used twice.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ipmi_rs_core::connection::{Message, NetFn};
use tokio::net::UdpSocket;
use tokio::time::{self, Instant};

use super::crypto::SessionKeys;
use super::message::{
    self, BmcAnswer, ChassisControl, CloseSession, GetChassisStatus, REQUEST_SEQUENCE_COUNT,
    SetSessionPrivilege,
};
use super::ping::BmcPing;
use super::rakp;
use super::rmcp::{self, DATAGRAM_LEN_MAX, DiscardReason};
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use crate::Warrant;

/// How long a request may stay unanswered before it is repeated (or, an order, asked after); doubles.
const WAIT_FIRST: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long one command may take at a BMC that speaks with this session meanwhile, or that was as silent to the session before.
const PATIENCE: Duration = Duration::from_secs(6);
/// For the session's answers that are on the way when the BMC answers a knock.
const GRACE: Duration = Duration::from_millis(200);
/// Copies of one question. A BMC that has not answered so many is stuck, and each copy lengthens its queue.
const QUESTION_COPIES_MAX: u32 = 6;
/// Copies of one order, over all sessions of one command. Each but the first follows an answer that shows the one before
/// as lost, so only a BMC that answers everything but orders gets so many.
pub(super) const MAX_TRANSMISSIONS: u32 = 8;
/// A BMC ends a session that has been idle for 60 s (IPMI 2.0 section 6.12.15); past this it may be gone.
const IDLE_MAX: Duration = Duration::from_secs(50);
/// Request numbers that late answers may hold before the session is given up. Such a number is not used again in this
/// session, so a late answer can never be taken for another request's.
const UNANSWERED_REQUESTS_MAX: u32 = 16;

/// The session is of no use any more; log in again.
#[derive(Debug)]
pub(super) enum SessionLostError {
    /// The BMC is there and does not know the session, or its numbers are used up.
    Gone,
    Unreachable(io::Error),
}

impl From<io::Error> for SessionLostError {
    fn from(error: io::Error) -> Self {
        Self::Unreachable(error)
    }
}

/// An order has no answer.
#[derive(Debug)]
pub(super) enum PowerOrderError {
    Lost(SessionLostError),
    /// The order may not be given any more, and the copy that was due has not been sent.
    WarrantExpired,
}

impl From<SessionLostError> for PowerOrderError {
    fn from(lost: SessionLostError) -> Self {
        Self::Lost(lost)
    }
}

impl From<io::Error> for PowerOrderError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error.into())
    }
}

/// What is done beside a request that has no answer yet, to tell a session that is gone from a BMC that is slow.
#[derive(Default)]
struct Doubt {
    knock: Option<BmcPing>,
    /// The number of the question by which the session itself is tried, and how many copies of it have no answer.
    trial: Option<u8>,
    trials_open: u32,
    /// The session has answered that question: it stands.
    answered: bool,
    /// Since when the BMC is known to answer others, and has not answered this session.
    passed_over: Option<Instant>,
}

impl Doubt {
    /// When the session is to be given up.
    fn ends(&self, last_heard: Instant, patient: bool) -> Option<Instant> {
        let after_the_knock = self.passed_over? + GRACE;
        Some(if patient || self.answered {
            after_the_knock.max(last_heard + PATIENCE)
        } else {
            after_the_knock
        })
    }

    async fn knocked(&self) {
        match &self.knock {
            Some(knock) if self.passed_over.is_none() => knock.wait_for_answer().await,
            Some(_) | None => std::future::pending().await,
        }
    }
}

/// A power order on its way: how many copies, and when the last.
#[derive(Debug)]
pub(super) struct OrderTransmissions {
    /// Sent and not known to be dead.
    pub(super) in_flight: u32,
    pub(super) last_sent_at: Instant,
    /// How many this command may still send.
    pub(super) remaining: u32,
}

pub(super) struct IpmiSession {
    socket: UdpSocket,
    address: SocketAddr,
    keys: SessionKeys,
    console_session: u32,
    bmc_session: u32,
    next_sequence: u32,
    last_taken: Option<u32>,
    next_request: u8,
    /// One bit for each request number that an answer may still come for: never answered, or sent more than once.
    open_numbers: u64,
    /// The last request went unanswered for a while: knock with the next one at once.
    suspect: bool,
    last_heard: Instant,
    /// The one before it was given up during the same command, and may have been slow.
    pub(super) uses_longer_timeout: bool,
    /// The logical unit to which questions about sensors go.
    pub(super) sensor_lun: u8,
    /// Whether nobody needs to tell the BMC that we are leaving.
    closed: bool,
    /// The GUID in RAKP message 2.
    pub(super) login_guid: [u8; 16],
}

impl IpmiSession {
    pub(super) fn new(
        socket: UdpSocket,
        address: SocketAddr,
        keys: SessionKeys,
        console_session: u32,
        bmc_session: u32,
        login_guid: [u8; 16],
    ) -> Self {
        Self {
            socket,
            address,
            keys,
            console_session,
            bmc_session,
            next_sequence: 1,
            last_taken: None,
            next_request: 0,
            open_numbers: 0,
            suspect: false,
            last_heard: Instant::now(),
            uses_longer_timeout: false,
            sensor_lun: 0,
            closed: false,
            login_guid,
        }
    }

    /// Asks something harmless, as often as it takes.
    pub(super) async fn query(
        &mut self,
        question: Message,
        trouble: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcAnswer, SessionLostError> {
        let request = self.allocate_request_number()?;
        let mut doubt = Doubt::default();
        let mut wait = WAIT_FIRST;
        let mut copies = 0;
        loop {
            if copies < QUESTION_COPIES_MAX {
                self.send(&question, request).await?;
                copies += 1;
            }
            if copies > 1 || self.suspect {
                self.suspect = true;
                self.doubt(&mut doubt).await?;
            }
            let until = Instant::now() + wait;
            while let Some(answer) = self.hear(&mut doubt, until, trouble).await? {
                if answer.is_answer_to(&question, request) {
                    self.note_answered(request, copies);
                    self.tried(&doubt);
                    return Ok(answer);
                }
            }
            wait = (wait * 2).min(WAIT_MAX);
        }
    }

    /// Sends a power order. See the module's header for when it sends a second copy.
    pub(super) async fn send_order(
        &mut self,
        control: ChassisControl,
        warrant: &Warrant,
        copies: &mut OrderTransmissions,
        trouble: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcAnswer, PowerOrderError> {
        let order = Message::from(control);
        let request = self.allocate_request_number()?;
        let out_before = copies.in_flight;
        self.transmit_order(&order, request, warrant, copies).await?;
        let question = Message::from(GetChassisStatus);
        let mut lost_copies = 0u32;
        let mut asked = None;
        let mut doubt = Doubt::default();
        let mut wait = WAIT_FIRST;
        loop {
            if self.suspect {
                self.doubt(&mut doubt).await?;
            }
            let until = Instant::now() + wait;
            let mut lost = false;
            while let Some(answer) = self.hear(&mut doubt, until, trouble).await? {
                if answer.is_answer_to(&order, request) {
                    self.note_answered(request, copies.in_flight.saturating_sub(out_before));
                    self.tried(&doubt);
                    return Ok(answer);
                }
                if asked.is_some_and(|asked| answer.is_answer_to(&question, asked)) {
                    lost = true;
                    break;
                }
            }
            if lost {
                // The later question was answered, so the BMC has nothing of the order in its queue before it: the order,
                // or its answer, was lost on the way.
                asked = None;
                self.tried(&doubt);
                doubt = Doubt::default();
                self.suspect = false;
                self.transmit_order(&order, request, warrant, copies).await?;
                // A BMC that answers out of turn has it, and is slow: a network loses one, and rarely the next.
                lost_copies += 1;
                wait = WAIT_FIRST.saturating_mul(1 << (lost_copies - 1).min(8)).min(WAIT_MAX);
                continue;
            }
            self.suspect = true;
            let number = match asked {
                Some(number) => number,
                None => self.allocate_request_number()?,
            };
            asked = Some(number);
            self.send(&question, number).await?;
            wait = (wait * 2).min(WAIT_MAX);
        }
    }

    pub(super) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Closes the session and waits until the BMC has said so: nothing sent before can have an effect after that.
    pub(super) async fn close(
        mut self,
        trouble: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcAnswer, SessionLostError> {
        let answer = self.query(CloseSession(self.bmc_session).into(), trouble).await?;
        self.closed = true;
        Ok(answer)
    }

    async fn transmit_order(
        &mut self,
        order: &Message,
        request: u8,
        warrant: &Warrant,
        copies: &mut OrderTransmissions,
    ) -> Result<(), PowerOrderError> {
        if copies.remaining == 0 {
            return Ok(());
        }
        let datagram = self.seal_request(order, request).ok_or(SessionLostError::Gone)?;
        loop {
            // SAFE-2: looked at for each copy, with nothing that waits between this and the send.
            if !warrant.permit_send() {
                return Err(PowerOrderError::WarrantExpired);
            }
            let sent = self.socket.try_send(&datagram);
            if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                self.socket.writable().await?;
                continue;
            }
            // Counted even if the system reports an error: one copy too many is counted, never one too few.
            copies.remaining -= 1;
            copies.in_flight = copies.in_flight.saturating_add(1);
            copies.last_sent_at = Instant::now();
            sent?;
            return Ok(());
        }
    }

    async fn send(&mut self, message: &Message, request: u8) -> Result<(), SessionLostError> {
        let datagram = self.seal_request(message, request).ok_or(SessionLostError::Gone)?;
        self.socket.send(&datagram).await?;
        Ok(())
    }

    /// The datagram of the next session sequence number; none once they are used up.
    fn seal_request(&mut self, message: &Message, request: u8) -> Option<Vec<u8>> {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.checked_add(1)?;
        let iv = rakp::random_bytes().ok()?;
        let lun = if message.netfn() == NetFn::SensorEvent { self.sensor_lun } else { 0 };
        let bytes = message::encode_for_lun(lun, message, request);
        Some(rmcp::seal(&self.keys, self.bmc_session, sequence, *iv, &bytes))
    }

    /// Tries the session and the BMC once more.
    async fn doubt(&mut self, doubt: &mut Doubt) -> Result<(), SessionLostError> {
        let number = match doubt.trial {
            Some(number) => number,
            None => self.allocate_request_number()?,
        };
        doubt.trial = Some(number);
        doubt.trials_open += 1;
        self.send(&SetSessionPrivilege::KEEP_CURRENT.into(), number).await?;
        let knock = match &doubt.knock {
            Some(knock) => knock,
            None => doubt.knock.insert(BmcPing::new(self.address).await?),
        };
        Ok(knock.send().await?)
    }

    /// The next answer of this session; `None` at `until`.
    async fn hear(
        &mut self,
        doubt: &mut Doubt,
        until: Instant,
        trouble: &mut IpmiTimeoutDiagnosis,
    ) -> Result<Option<BmcAnswer>, SessionLostError> {
        let mut buffer = [0; DATAGRAM_LEN_MAX + 1];
        loop {
            let gone = doubt.ends(self.last_heard, self.uses_longer_timeout);
            let received = tokio::select! {
                // In this order: a BMC that takes datagrams one by one has answered the session's first.
                biased;
                received = self.socket.recv(&mut buffer) => received?,
                () = doubt.knocked() => {
                    doubt.passed_over = Some(Instant::now());
                    continue;
                }
                () = time::sleep_until(gone.map_or(until, |gone| gone.min(until))) => {
                    return if gone.is_some_and(|gone| gone <= Instant::now()) { Err(SessionLostError::Gone) } else { Ok(None) };
                }
            };
            match self.unseal_answer(buffer.get(..received).unwrap_or_default()) {
                Ok(answer) => {
                    doubt.passed_over = None;
                    if doubt.trial.is_some_and(|trial| {
                        answer.is_answer_to(&SetSessionPrivilege::KEEP_CURRENT.into(), trial)
                    }) {
                        doubt.trials_open = doubt.trials_open.saturating_sub(1);
                        doubt.answered = true;
                    }
                    return Ok(Some(answer));
                }
                Err(ignored) => trouble.note_discarded(ignored),
            }
        }
    }

    /// SAFE-4: a reading counts only if this BMC made it for this session and after everything taken before.
    fn unseal_answer(&mut self, datagram: &[u8]) -> Result<BmcAnswer, DiscardReason> {
        let (sequence, bytes) = rmcp::unseal(&self.keys, self.console_session, datagram)?;
        if self.last_taken.is_some_and(|last| sequence <= last) {
            return Err(DiscardReason::Replayed);
        }
        self.last_taken = Some(sequence);
        self.last_heard = Instant::now();
        let answer = message::decode(&bytes)?;
        Ok(answer)
    }

    /// A request number that no late answer can carry.
    fn allocate_request_number(&mut self) -> Result<u8, SessionLostError> {
        if self.open_numbers.count_ones() >= UNANSWERED_REQUESTS_MAX {
            return Err(SessionLostError::Gone);
        }
        self.suspect |= self.last_heard.elapsed() >= IDLE_MAX;
        for _ in 0..REQUEST_SEQUENCE_COUNT {
            let request = self.next_request;
            self.next_request = (request + 1) % REQUEST_SEQUENCE_COUNT;
            if self.open_numbers & bit(request) == 0 {
                self.open_numbers |= bit(request);
                return Ok(request);
            }
        }
        Err(SessionLostError::Gone)
    }

    /// The doubt is over; its number may be used again if no answer of it is on the way.
    fn tried(&mut self, doubt: &Doubt) {
        if let (Some(trial), 0) = (doubt.trial, doubt.trials_open) {
            self.open_numbers &= !bit(trial);
        }
    }

    /// `request` has its answer; of more copies than one, another answer may follow.
    fn note_answered(&mut self, request: u8, copies: u32) {
        self.suspect = false;
        if copies <= 1 {
            self.open_numbers &= !bit(request);
        }
    }
}

const fn bit(request: u8) -> u64 {
    1 << (request % REQUEST_SEQUENCE_COUNT)
}

impl Drop for IpmiSession {
    /// Best effort, one datagram: BMCs have few session slots, and keep a forgotten one for a minute.
    fn drop(&mut self) {
        if !self.closed
            && let Some(datagram) =
                self.seal_request(&CloseSession(self.bmc_session).into(), self.next_request)
        {
            let _ = self.socket.try_send(&datagram);
        }
    }
}

#[cfg(test)]
mod tests;
