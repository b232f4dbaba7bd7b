//! Sends requests in an authenticated IPMI session, and matches the responses of the baseboard management
//! controller (BMC) to them.
//!
//! Each packet has two numbers. The *sequence number* protects against replays, so it increases with every
//! transmission. The *request number* links a response to its request, so it stays the same in a
//! retransmission. A response is accepted only if it is authentic, newer than the previous one, and has the
//! network function, command and request number of the request.
//!
//! Read-only requests are retransmitted on a timer, but power commands are not. A busy BMC executes every
//! transmission in its queue, and a late duplicate of "off" could undo a later "on". If a power command is
//! not acknowledged, the session sends a status request after it. The BMC handles requests in order, so a
//! response to the status request shows that the power command or its acknowledgement was lost. Only then is
//! the power command sent again.
//!
//! A BMC that has restarted silently ignores its old sessions, which at first looks the same as a slow BMC.
//! [`LivenessCheck`] distinguishes the two cases.
//!
//! All futures here are cancel-safe. Sequence and request numbers are allocated before a packet is sent, so
//! dropping a future never causes a number to be reused.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ipmi_rs_core::connection::{Message, NetFn};
use tokio::net::UdpSocket;
use tokio::time::{self, Instant};

use super::crypto::SessionKeys;
use super::message::{
    self, BmcResponse, ChassisControl, CloseSession, GetChassisStatus, REQUEST_SEQUENCE_COUNT,
    SetSessionPrivilege,
};
use super::ping::BmcPing;
use super::rakp;
use super::rmcp::{self, DiscardReason, MAX_DATAGRAM_LEN};
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use crate::Warrant;

/// How long to wait for a response before retransmitting, or before sending a status request. The timeout
/// doubles after each attempt.
const INITIAL_RETRY_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a session may stay silent if there is reason to believe that the BMC is only slow.
const SLOW_BMC_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to keep waiting after the BMC has answered a ping, for responses of the session that are still in
/// transit.
const PING_GRACE_PERIOD: Duration = Duration::from_millis(200);
/// The maximum number of transmissions of a read-only request. Further transmissions would only lengthen the
/// queue of a BMC that is stuck.
const MAX_QUERY_TRANSMISSIONS: u32 = 6;
/// The maximum number of transmissions of a power command, across all sessions of one fence command. Only a
/// BMC that answers everything except power commands reaches this limit.
pub(super) const MAX_POWER_COMMAND_TRANSMISSIONS: u32 = 8;
/// After this idle time, the session may have expired. A BMC closes a session after 60 s of inactivity (IPMI
/// 2.0 section 6.12.15).
const MAX_IDLE_TIME: Duration = Duration::from_secs(50);
/// The session is abandoned once this many request numbers are reserved for responses that may still arrive.
const MAX_RESERVED_NUMBERS: u32 = 16;

/// The session cannot be used any more, so the caller has to log in again.
#[derive(Debug)]
pub(super) enum SessionLostError {
    /// The BMC is reachable but ignores the session, or the session has run out of sequence or request
    /// numbers.
    Gone,
    Unreachable(io::Error),
}

impl From<io::Error> for SessionLostError {
    fn from(error: io::Error) -> Self {
        Self::Unreachable(error)
    }
}

/// The reason why a power command has no response.
#[derive(Debug)]
pub(super) enum PowerCommandError {
    Lost(SessionLostError),
    /// The warrant (the time-limited permission to send the command) expired before a transmission, so that
    /// transmission was not sent.
    WarrantExpired,
}

impl From<SessionLostError> for PowerCommandError {
    fn from(lost: SessionLostError) -> Self {
        Self::Lost(lost)
    }
}

impl From<io::Error> for PowerCommandError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error.into())
    }
}

/// Determines whether a silent session is lost, or the BMC is only slow.
///
/// While a request is unanswered, the check sends a *ping* outside the session, and a *probe* inside it. The
/// probe is Set Session Privilege Level without a change, which OpenBMC answers immediately even if it is
/// slow with other commands. If the BMC answers the ping but not the probe, it has lost the session.
#[derive(Default)]
struct LivenessCheck {
    ping: Option<BmcPing>,
    /// The request number of the probe, once one has been sent.
    probe_number: Option<u8>,
    unanswered_probes: u32,
    /// Whether the BMC has answered a probe, which shows that it knew the session at that time.
    probe_was_answered: bool,
    /// The time at which the BMC answered a ping. Any response in the session resets this to `None`.
    ping_answered_at: Option<Instant>,
}

impl LivenessCheck {
    /// Returns the time at which the session counts as lost, or `None` while the BMC does not answer pings
    /// either.
    fn give_up_at(&self, last_response_at: Instant, uses_longer_timeout: bool) -> Option<Instant> {
        let end_of_grace_period = self.ping_answered_at? + PING_GRACE_PERIOD;
        if uses_longer_timeout || self.probe_was_answered {
            Some(end_of_grace_period.max(last_response_at + SLOW_BMC_TIMEOUT))
        } else {
            Some(end_of_grace_period)
        }
    }

    /// Completes when the BMC answers a ping. Never completes if no ping was sent, or one was already
    /// answered.
    async fn wait_for_ping_response(&self) {
        match &self.ping {
            Some(ping) if self.ping_answered_at.is_none() => ping.wait_for_response().await,
            Some(_) | None => std::future::pending().await,
        }
    }

    /// Records a response that has arrived in the session.
    fn note_response(&mut self, response: &BmcResponse) {
        self.ping_answered_at = None;
        if let Some(number) = self.probe_number
            && response.is_response_to(&SetSessionPrivilege::KEEP_CURRENT.into(), number)
        {
            self.unanswered_probes = self.unanswered_probes.saturating_sub(1);
            self.probe_was_answered = true;
        }
    }
}

/// Counts the transmissions of one power command.
#[derive(Debug)]
pub(super) struct Transmissions {
    /// The number of transmissions that may still take effect.
    pub(super) in_flight: u32,
    pub(super) last_sent_at: Instant,
    /// The number of further transmissions that are allowed.
    pub(super) remaining: u32,
}

/// An authenticated and encrypted session with a BMC. IPMI calls the client the "console".
pub(super) struct IpmiSession {
    socket: UdpSocket,
    address: SocketAddr,
    keys: SessionKeys,
    console_session_id: u32,
    bmc_session_id: u32,
    next_sequence: u32,
    last_received_sequence: Option<u32>,
    next_request_number: u8,
    /// One bit for each request number for which a response may still arrive. These numbers are not reused,
    /// so a late response cannot be mistaken for that of another request.
    reserved_request_numbers: u64,
    /// Whether the session has been silent or idle for so long that a liveness check accompanies the next
    /// request.
    may_be_lost: bool,
    last_response_at: Instant,
    /// Whether to wait for [`SLOW_BMC_TIMEOUT`] before treating a silent session as lost. The driver sets
    /// this if it has just abandoned another session, because the BMC may only be slow.
    pub(super) uses_longer_timeout: bool,
    /// The logical unit to which sensor requests are addressed.
    pub(super) sensor_lun: u8,
    /// Whether the BMC has confirmed that the session is closed.
    is_closed: bool,
    /// The GUID that the BMC sent during the login.
    pub(super) login_guid: [u8; 16],
}

impl IpmiSession {
    pub(super) fn new(
        socket: UdpSocket,
        address: SocketAddr,
        keys: SessionKeys,
        console_session_id: u32,
        bmc_session_id: u32,
        login_guid: [u8; 16],
    ) -> Self {
        Self {
            socket,
            address,
            keys,
            console_session_id,
            bmc_session_id,
            next_sequence: 1,
            last_received_sequence: None,
            next_request_number: 0,
            reserved_request_numbers: 0,
            may_be_lost: false,
            last_response_at: Instant::now(),
            uses_longer_timeout: false,
            sensor_lun: 0,
            is_closed: false,
            login_guid,
        }
    }

    /// Sends a read-only request, and retransmits it until the response arrives. The caller enforces the
    /// deadline.
    pub(super) async fn query(
        &mut self,
        request: Message,
        diagnosis: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcResponse, SessionLostError> {
        let number = self.allocate_request_number()?;
        let mut liveness = LivenessCheck::default();
        let mut timeout = INITIAL_RETRY_TIMEOUT;
        let mut transmissions = 0;
        loop {
            if transmissions < MAX_QUERY_TRANSMISSIONS {
                self.send(&request, number).await?;
                transmissions += 1;
            }
            if transmissions > 1 || self.may_be_lost {
                self.may_be_lost = true;
                self.send_probe_and_ping(&mut liveness).await?;
            }
            let retry_at = Instant::now() + timeout;
            while let Some(response) = self.receive(&mut liveness, retry_at, diagnosis).await? {
                if response.is_response_to(&request, number) {
                    self.finish_request(number, transmissions);
                    self.release_probe_number(&liveness);
                    return Ok(response);
                }
            }
            timeout = (timeout * 2).min(MAX_RETRY_TIMEOUT);
        }
    }

    /// Sends a power command and waits for its response. The command is retransmitted only after the BMC has
    /// answered a status request that was sent later.
    pub(super) async fn send_power_command(
        &mut self,
        control: ChassisControl,
        warrant: &Warrant,
        transmissions: &mut Transmissions,
        diagnosis: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcResponse, PowerCommandError> {
        let command = Message::from(control);
        let command_request_number = self.allocate_request_number()?;
        let in_flight_before = transmissions.in_flight;
        self.transmit_power_command(&command, command_request_number, warrant, transmissions).await?;

        let status_request = Message::from(GetChassisStatus);
        let mut status_request_number = None;
        let mut retransmissions = 0u32;
        let mut liveness = LivenessCheck::default();
        let mut timeout = INITIAL_RETRY_TIMEOUT;
        loop {
            if self.may_be_lost {
                self.send_probe_and_ping(&mut liveness).await?;
            }
            let retry_at = Instant::now() + timeout;
            let mut status_was_answered = false;
            while let Some(response) = self.receive(&mut liveness, retry_at, diagnosis).await? {
                if response.is_response_to(&command, command_request_number) {
                    self.finish_request(
                        command_request_number,
                        transmissions.in_flight.saturating_sub(in_flight_before),
                    );
                    self.release_probe_number(&liveness);
                    return Ok(response);
                }
                if status_request_number
                    .is_some_and(|number| response.is_response_to(&status_request, number))
                {
                    status_was_answered = true;
                    break;
                }
            }
            if status_was_answered {
                // The status request was queued after the power command, so the command is not waiting in the
                // BMC. Either the command or its response was lost.
                status_request_number = None;
                self.release_probe_number(&liveness);
                liveness = LivenessCheck::default();
                self.may_be_lost = false;
                self.transmit_power_command(&command, command_request_number, warrant, transmissions).await?;
                // Back off. If the command seems to be lost repeatedly, the more likely cause is a slow BMC
                // that answers out of order.
                timeout =
                    INITIAL_RETRY_TIMEOUT.saturating_mul(1 << retransmissions.min(8)).min(MAX_RETRY_TIMEOUT);
                retransmissions += 1;
                continue;
            }
            self.may_be_lost = true;
            let number = match status_request_number {
                Some(number) => number,
                None => self.allocate_request_number()?,
            };
            status_request_number = Some(number);
            self.send(&status_request, number).await?;
            timeout = (timeout * 2).min(MAX_RETRY_TIMEOUT);
        }
    }

    pub(super) fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Closes the session and waits for the BMC's confirmation. After that, no earlier request of this
    /// session can take effect.
    pub(super) async fn close(
        mut self,
        diagnosis: &mut IpmiTimeoutDiagnosis,
    ) -> Result<BmcResponse, SessionLostError> {
        let response = self.query(CloseSession(self.bmc_session_id).into(), diagnosis).await?;
        self.is_closed = true;
        Ok(response)
    }

    /// Transmits a power command once, unless it has already reached its limit of transmissions.
    async fn transmit_power_command(
        &mut self,
        command: &Message,
        number: u8,
        warrant: &Warrant,
        transmissions: &mut Transmissions,
    ) -> Result<(), PowerCommandError> {
        if transmissions.remaining == 0 {
            return Ok(());
        }
        let datagram = self.seal_request(command, number).ok_or(SessionLostError::Gone)?;
        loop {
            // SAFE-2: the warrant is checked for each transmission, and there is no await point between the
            // check and the send.
            if !warrant.permit_send() {
                return Err(PowerCommandError::WarrantExpired);
            }
            let sent = self.socket.try_send(&datagram);
            if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                self.socket.writable().await?;
                continue;
            }
            // Count the transmission even if the send has failed, because counting too many transmissions is
            // safer than counting too few.
            transmissions.remaining -= 1;
            transmissions.in_flight = transmissions.in_flight.saturating_add(1);
            transmissions.last_sent_at = Instant::now();
            sent?;
            return Ok(());
        }
    }

    async fn send(&mut self, message: &Message, number: u8) -> Result<(), SessionLostError> {
        let datagram = self.seal_request(message, number).ok_or(SessionLostError::Gone)?;
        self.socket.send(&datagram).await?;
        Ok(())
    }

    /// Builds the datagram for `message` with the next sequence number. Returns `None` if the sequence
    /// numbers are exhausted, or no random bytes are available.
    fn seal_request(&mut self, message: &Message, number: u8) -> Option<Vec<u8>> {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.checked_add(1)?;
        let iv = rakp::random_bytes().ok()?;
        let lun = if message.netfn() == NetFn::SensorEvent { self.sensor_lun } else { 0 };
        let bytes = message::encode_for_lun(lun, message, number);
        Some(rmcp::seal(&self.keys, self.bmc_session_id, sequence, *iv, &bytes))
    }

    async fn send_probe_and_ping(&mut self, liveness: &mut LivenessCheck) -> Result<(), SessionLostError> {
        let number = match liveness.probe_number {
            Some(number) => number,
            None => self.allocate_request_number()?,
        };
        liveness.probe_number = Some(number);
        liveness.unanswered_probes += 1;
        self.send(&SetSessionPrivilege::KEEP_CURRENT.into(), number).await?;
        let ping = match &liveness.ping {
            Some(ping) => ping,
            None => liveness.ping.insert(BmcPing::new(self.address).await?),
        };
        Ok(ping.send().await?)
    }

    /// Returns the next valid response in this session, or `None` if none arrives before `deadline`. Fails if
    /// the liveness check concludes that the session is lost.
    async fn receive(
        &mut self,
        liveness: &mut LivenessCheck,
        deadline: Instant,
        diagnosis: &mut IpmiTimeoutDiagnosis,
    ) -> Result<Option<BmcResponse>, SessionLostError> {
        let mut buffer = [0; MAX_DATAGRAM_LEN + 1];
        loop {
            let give_up_at = liveness.give_up_at(self.last_response_at, self.uses_longer_timeout);
            let wake_at = give_up_at.map_or(deadline, |give_up_at| give_up_at.min(deadline));
            let len = tokio::select! {
                // Poll the session's socket first. The ping was sent after the requests in the session, so
                // responses to those requests should be handled before the response to the ping.
                biased;
                received = self.socket.recv(&mut buffer) => received?,
                () = liveness.wait_for_ping_response() => {
                    liveness.ping_answered_at = Some(Instant::now());
                    continue;
                }
                () = time::sleep_until(wake_at) => {
                    if give_up_at.is_some_and(|give_up_at| give_up_at <= Instant::now()) {
                        return Err(SessionLostError::Gone);
                    }
                    return Ok(None);
                }
            };
            match self.unseal_response(buffer.get(..len).unwrap_or_default()) {
                Ok(response) => {
                    liveness.note_response(&response);
                    return Ok(Some(response));
                }
                Err(reason) => diagnosis.note_discarded(reason),
            }
        }
    }

    /// Authenticates and decodes a datagram. SAFE-4: a response counts only if it belongs to this session and
    /// is newer than every earlier one, so an old "off" reading cannot be replayed.
    fn unseal_response(&mut self, datagram: &[u8]) -> Result<BmcResponse, DiscardReason> {
        let (sequence, bytes) = rmcp::unseal(&self.keys, self.console_session_id, datagram)?;
        if self.last_received_sequence.is_some_and(|last| sequence <= last) {
            return Err(DiscardReason::Replayed);
        }
        self.last_received_sequence = Some(sequence);
        self.last_response_at = Instant::now();
        message::decode(&bytes)
    }

    /// Reserves a request number that no outstanding response can have.
    fn allocate_request_number(&mut self) -> Result<u8, SessionLostError> {
        if self.reserved_request_numbers.count_ones() >= MAX_RESERVED_NUMBERS {
            return Err(SessionLostError::Gone);
        }
        self.may_be_lost |= self.last_response_at.elapsed() >= MAX_IDLE_TIME;
        for _ in 0..REQUEST_SEQUENCE_COUNT {
            let number = self.next_request_number;
            self.next_request_number = (number + 1) % REQUEST_SEQUENCE_COUNT;
            if self.reserved_request_numbers & number_bit(number) == 0 {
                self.reserved_request_numbers |= number_bit(number);
                return Ok(number);
            }
        }
        Err(SessionLostError::Gone)
    }

    /// Releases the probe's request number, unless a response to a probe may still arrive.
    fn release_probe_number(&mut self, liveness: &LivenessCheck) {
        if let Some(number) = liveness.probe_number
            && liveness.unanswered_probes == 0
        {
            self.reserved_request_numbers &= !number_bit(number);
        }
    }

    /// Records that a request was answered. If the request was transmitted more than once, another response
    /// may follow, so its number stays reserved.
    fn finish_request(&mut self, number: u8, transmissions: u32) {
        self.may_be_lost = false;
        if transmissions <= 1 {
            self.reserved_request_numbers &= !number_bit(number);
        }
    }
}

const fn number_bit(number: u8) -> u64 {
    1 << (number % REQUEST_SEQUENCE_COUNT)
}

impl Drop for IpmiSession {
    /// Sends Close Session once, without waiting for a response. A BMC has only a few session slots, and
    /// keeps an abandoned session for a minute.
    fn drop(&mut self) {
        if !self.is_closed
            && let Some(datagram) =
                self.seal_request(&CloseSession(self.bmc_session_id).into(), self.next_request_number)
        {
            let _ = self.socket.try_send(&datagram);
        }
    }
}

#[cfg(test)]
mod tests;
