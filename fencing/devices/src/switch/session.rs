//! Exchanges SNMP messages with a switch over a UDP socket, which lasts for one fence command.
//!
//! Each request has a random id, and datagrams with any other id are ignored, so a late or duplicated
//! response is never mistaken for the current one. Requests that change nothing are retransmitted
//! automatically. A request that enables or disables a port is sent once per call, and the caller decides
//! whether to repeat it.
//!
//! In SNMPv3, an *engine* is the SNMP implementation on the switch. Keys are derived from the engine's id,
//! and each request has to carry the engine's current time.

use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
use palisade_config::SnmpLogin;
use palisade_ladder::DeviceError;
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::net::UdpSocket;
use tokio::time::{self, Instant};

use super::SwitchConfig;
use super::ber::{BerError, Oid};
use super::message::{self, Pdu, PduKind, SnmpValue, VarBind, status};
use super::usm::{self, MAX_RESPONSE_LEN, SnmpEngine, UsmCredentials, UsmKeys, UsmMessage, UsmReportKind};
use crate::text::sanitize;
use crate::warrant::no_answer;
use crate::{Secret, Warrant};

/// The maximum number of transmissions of a query. More transmissions would only fill the queue of a busy
/// switch.
const MAX_QUERY_TRANSMISSIONS: u32 = 6;
/// The time before the first retransmission. The time doubles after each transmission.
const INITIAL_RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(250);
/// The number of port names in one GetBulk request, chosen so that the response fits into one packet.
const BULK_REPETITIONS: i64 = 24;

/// Remembers the last decoding error. After a timeout, this distinguishes a switch that sent invalid
/// responses from one that sent nothing.
#[derive(Default)]
pub(super) struct SnmpTimeoutDiagnosis(Option<BerError>);

impl SnmpTimeoutDiagnosis {
    pub(super) fn to_device_error(&self, waited: Duration) -> DeviceError {
        match self.0 {
            Some(last_error) => DeviceError::MalformedResponse { detail: format!("SNMP: {last_error}") },
            None => no_answer(waited),
        }
    }
}

/// The socket and the security state for one fence command.
pub(super) struct SnmpSession<'a> {
    socket: UdpSocket,
    address: SocketAddr,
    login: &'a SnmpLogin<Secret>,
    /// The SNMPv3 state. `None` for SNMPv2c, and until the engine has been discovered.
    user: Option<UsmUser<'a>>,
    diagnosis: &'a mut SnmpTimeoutDiagnosis,
    buffer: Vec<u8>,
}

/// The state that is needed to sign and encrypt the messages of an SNMPv3 user.
struct UsmUser<'a> {
    name: &'a str,
    keys: &'a UsmKeys,
    engine: SnmpEngine,
    /// The local time at which the engine reported its uptime.
    synchronized_at: Instant,
}

/// The SNMPv3 keys from an earlier command. The keys are cached because deriving each one hashes a megabyte
/// of data.
pub(super) struct CachedKeys {
    engine_id: Vec<u8>,
    keys: UsmKeys,
}

/// An encoded request that enables or disables a port. Retransmissions use the same bytes.
pub(super) struct SetRequest {
    admin_status: i64,
    request_id: i64,
    message_id: i64,
    bytes: Vec<u8>,
}

/// A [`SetRequest`] that has been transmitted, and may still reach the switch.
#[derive(Clone, Copy)]
pub(super) struct InFlightSet {
    pub(super) admin_status: i64,
    pub(super) transmissions: u32,
    pub(super) last_sent_at: Instant,
}

/// The switch's reply to a request.
enum Reply {
    Response(Pdu),
    /// An authenticated report that the request had the wrong time. The report contains the engine's actual
    /// time.
    WrongTime(SnmpEngine),
    /// Any other SNMPv3 report.
    Rejected(DeviceError),
}

impl<'a> SnmpSession<'a> {
    /// Opens the socket. For SNMPv3, also discovers the engine, and derives its keys unless they are cached.
    pub(super) async fn open(
        config: &'a SwitchConfig,
        key_cache: &'a mut Option<CachedKeys>,
        diagnosis: &'a mut SnmpTimeoutDiagnosis,
    ) -> Result<Self, DeviceError> {
        let socket = open_socket(config.settings.address).await.map_err(|error| socket_error(&error))?;
        let mut session = Self {
            socket,
            address: config.settings.address,
            login: &config.login,
            user: None,
            diagnosis,
            buffer: vec![0; MAX_RESPONSE_LEN],
        };
        if let SnmpLogin::User { user, auth, auth_password, priv_password } = &config.login {
            let engine = session.discover_engine().await?;
            if key_cache.as_ref().is_some_and(|cached| cached.engine_id != engine.id) {
                *key_cache = None;
            }
            let cached = key_cache.get_or_insert_with(|| CachedKeys {
                engine_id: engine.id.clone(),
                keys: UsmKeys::new(*auth, auth_password.expose(), priv_password.expose(), &engine.id),
            });
            session.user =
                Some(UsmUser { name: user, keys: &cached.keys, engine, synchronized_at: Instant::now() });
        }
        Ok(session)
    }

    /// Asks for the engine's id and time. The reply is not authenticated. A forged id is harmless, because
    /// the real switch rejects keys that are derived from it.
    async fn discover_engine(&mut self) -> Result<SnmpEngine, DeviceError> {
        let expected_id = random_id()?;
        let request = usm::discovery_request(expected_id);
        let reply = self.send_until_answered(&request, |_, bytes| match usm::unseal(bytes, None)? {
            UsmMessage::Report { message_id, kind: UsmReportKind::UnknownEngine, engine, .. }
                if message_id == expected_id && !engine.id.is_empty() =>
            {
                Ok(Some(engine))
            }
            UsmMessage::Report { .. } | UsmMessage::Response { .. } => Ok(None),
        });
        reply.await
    }

    /// Fetches the values of the objects in `bindings`.
    pub(super) async fn get(&mut self, bindings: Vec<VarBind>) -> Result<Vec<VarBind>, DeviceError> {
        bindings_or_error(self.query(&new_request(PduKind::Get, bindings)?).await?)
    }

    /// Fetches the next [`BULK_REPETITIONS`] objects that follow `oid`.
    pub(super) async fn get_bulk(&mut self, oid: Oid) -> Result<Vec<VarBind>, DeviceError> {
        let mut request = new_request(PduKind::GetBulk, vec![(oid, SnmpValue::Null)])?;
        // In a GetBulk request, this field holds the number of objects to return.
        request.error_index = BULK_REPETITIONS;
        bindings_or_error(self.query(&request).await?)
    }

    /// Sends a write that is deliberately invalid, and returns the error status with which the switch rejects
    /// it.
    pub(super) async fn test_write(&mut self, invalid_bindings: Vec<VarBind>) -> Result<i64, DeviceError> {
        Ok(self.query(&new_request(PduKind::Set, invalid_bindings)?).await?.error_status)
    }

    /// Sends a request that changes nothing, and returns the response. If the engine rejects the request's
    /// time, tries once more with the time that the engine has reported.
    async fn query(&mut self, request: &Pdu) -> Result<Pdu, DeviceError> {
        for _ in 0..2 {
            let message_id = random_id()?;
            let bytes = self.encode_message(message_id, request)?;
            let reply = self.send_until_answered(&bytes, |session, datagram| {
                session.parse_reply(datagram, message_id, request.request_id)
            });
            match reply.await? {
                Reply::Response(response) => return Ok(response),
                Reply::WrongTime(engine) => self.synchronize_time(engine),
                Reply::Rejected(error) => return Err(error),
            }
        }
        Err(malformed_response(
            "the switch keeps rejecting the time in the SNMPv3 requests, although it has just reported that time",
        ))
    }

    /// Encodes the request that sets a port to `admin_status`, without sending it.
    pub(super) fn prepare_set(
        &self,
        admin_status: i64,
        bindings: Vec<VarBind>,
    ) -> Result<SetRequest, DeviceError> {
        let pdu = new_request(PduKind::Set, bindings)?;
        let message_id = random_id()?;
        let bytes = self.encode_message(message_id, &pdu)?;
        Ok(SetRequest { admin_status, request_id: pdu.request_id, message_id, bytes })
    }

    /// Transmits `request` once, provided that this host still has the right to fence (SAFE-2). Returns the
    /// error status of the response, or `None` if no response arrives within `timeout`.
    pub(super) async fn send_set(
        &mut self,
        request: &SetRequest,
        warrant: &Warrant,
        in_flight: &mut Option<InFlightSet>,
        timeout: Duration,
    ) -> Result<Option<i64>, DeviceError> {
        // SAFE-2: the quorum can be lost between two transmissions.
        warrant.check_before_send()?;
        let transmissions = in_flight.map_or(0, |earlier| earlier.transmissions).saturating_add(1);
        // Record the transmission before sending, because the future can be dropped at any await point.
        *in_flight = Some(InFlightSet {
            admin_status: request.admin_status,
            transmissions,
            last_sent_at: Instant::now(),
        });
        self.socket.send_to(&request.bytes, self.address).await.map_err(|error| socket_error(&error))?;
        let reply = self.receive(Instant::now() + timeout, |session, datagram| {
            session.parse_reply(datagram, request.message_id, request.request_id)
        });
        match reply.await? {
            None => Ok(None),
            Some(Reply::Response(response)) => Ok(Some(response.error_status)),
            // Nothing has changed: the report is authenticated, the request was sent only once, and the
            // engine discards a request with the wrong time (RFC 3414 section 3.2.7).
            Some(Reply::WrongTime(_)) if transmissions == 1 => Err(DeviceError::Refused {
                code: "the switch has just restarted, so nothing was done".to_owned(),
            }),
            // An earlier transmission may have succeeded, or the report may be forged.
            Some(Reply::WrongTime(_) | Reply::Rejected(_)) => Err(DeviceError::MalformedResponse {
                detail:
                    "SNMP: the switch sent an error report instead of an answer. The command may have taken effect"
                        .to_owned(),
            }),
        }
    }

    /// Wraps `pdu` in a message. Only SNMPv3 uses `message_id`.
    fn encode_message(&self, message_id: i64, pdu: &Pdu) -> Result<Vec<u8>, DeviceError> {
        match (&self.user, self.login) {
            (Some(user), _) => {
                let elapsed_seconds =
                    u32::try_from(user.synchronized_at.elapsed().as_secs()).unwrap_or(u32::MAX);
                let engine = SnmpEngine {
                    uptime_seconds: user.engine.uptime_seconds.saturating_add(elapsed_seconds),
                    ..user.engine.clone()
                };
                Ok(usm::seal(user.name, user.keys, &engine, random_bytes()?, message_id, pdu))
            }
            (None, SnmpLogin::Community(community)) => Ok(message::encode_v2c(community.expose(), pdu)),
            // This cannot happen, because `open` fails unless it has discovered the engine.
            (None, SnmpLogin::User { .. }) => Ok(Vec::new()),
        }
    }

    fn synchronize_time(&mut self, engine: SnmpEngine) {
        if let Some(user) = &mut self.user {
            user.engine = engine;
            user.synchronized_at = Instant::now();
        }
    }

    /// Decodes a datagram. Returns `None` if the datagram is not the reply to the request with these ids.
    fn parse_reply(
        &self,
        datagram: &[u8],
        expected_message_id: i64,
        expected_request_id: i64,
    ) -> Result<Option<Reply>, BerError> {
        let response = match (&self.user, self.login) {
            (None, SnmpLogin::Community(community)) => message::decode_v2c(community.expose(), datagram)?,
            (Some(user), _) => {
                let credentials =
                    UsmCredentials { user: user.name, keys: user.keys, engine_id: &user.engine.id };
                match usm::unseal(datagram, Some(credentials))? {
                    UsmMessage::Response { message_id, .. } | UsmMessage::Report { message_id, .. }
                        if message_id != expected_message_id =>
                    {
                        return Ok(None);
                    }
                    UsmMessage::Response { pdu, .. } => pdu,
                    UsmMessage::Report {
                        kind: UsmReportKind::NotInTimeWindow,
                        engine,
                        is_signed: true,
                        ..
                    } => {
                        return Ok(Some(Reply::WrongTime(engine)));
                    }
                    UsmMessage::Report { kind, .. } => return Ok(Some(Reply::Rejected(report_error(kind)))),
                }
            }
            (None, SnmpLogin::User { .. }) => return Ok(None),
        };
        if response.request_id != expected_request_id {
            return Ok(None);
        }
        Ok(Some(Reply::Response(response)))
    }

    /// Retransmits `request` until `parse` accepts a datagram. This function has no timeout of its own, and
    /// relies on the deadline of the command.
    async fn send_until_answered<T>(
        &mut self,
        request: &[u8],
        parse: impl Fn(&Self, &[u8]) -> Result<Option<T>, BerError>,
    ) -> Result<T, DeviceError> {
        let mut timeout = INITIAL_RETRANSMIT_TIMEOUT;
        for _ in 0..MAX_QUERY_TRANSMISSIONS {
            self.socket.send_to(request, self.address).await.map_err(|error| socket_error(&error))?;
            if let Some(reply) = self.receive(Instant::now() + timeout, &parse).await? {
                return Ok(reply);
            }
            timeout *= 2;
        }
        // After the last transmission, keep waiting for a late reply.
        loop {
            if let Some(reply) = self.receive(Instant::now() + timeout, &parse).await? {
                return Ok(reply);
            }
        }
    }

    /// Returns the first datagram that `parse` accepts, or `None` if none arrives before `deadline`.
    async fn receive<T>(
        &mut self,
        deadline: Instant,
        parse: impl Fn(&Self, &[u8]) -> Result<Option<T>, BerError>,
    ) -> Result<Option<T>, DeviceError> {
        loop {
            let received = time::timeout_at(deadline, self.socket.recv_from(&mut self.buffer)).await;
            let Ok(received) = received else { return Ok(None) };
            let (len, _) = received.map_err(|error| socket_error(&error))?;
            match parse(self, self.buffer.get(..len).unwrap_or_default()) {
                Ok(Some(reply)) => return Ok(Some(reply)),
                // Late and duplicated datagrams are normal with UDP.
                Ok(None) => {}
                Err(error) => self.diagnosis.0 = Some(error),
            }
        }
    }
}

/// Opens an unconnected socket, because a switch with several addresses may reply from a different one.
/// Replies are matched by their id and credentials instead. `IP_RECVERR` makes the socket report ICMP errors,
/// as a connected socket would.
async fn open_socket(switch_address: SocketAddr) -> std::io::Result<UdpSocket> {
    let local_address = if switch_address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(local_address).await?;
    if switch_address.is_ipv4() {
        setsockopt(&socket, Ipv4RecvErr, &true)?;
    } else {
        setsockopt(&socket, Ipv6RecvErr, &true)?;
    }
    Ok(socket)
}

fn new_request(kind: PduKind, bindings: Vec<VarBind>) -> Result<Pdu, DeviceError> {
    Ok(Pdu { kind, request_id: random_id()?, error_status: 0, error_index: 0, bindings })
}

/// Converts an SNMPv3 report to the error for the operator.
fn report_error(kind: UsmReportKind) -> DeviceError {
    let login_refused = |step: &str| DeviceError::LoginRefused { step: step.to_owned() };
    match kind {
        // `NotInTimeWindow` and `UnknownEngine` do not mean that the password is wrong. A rebooting switch
        // can send either report, and the next command discovers the engine again.
        UsmReportKind::NotInTimeWindow => malformed_response(
            "the switch rejected the time in the SNMPv3 request. The switch may have just restarted",
        ),
        UsmReportKind::UnknownEngine => malformed_response(
            "the switch rejected the SNMPv3 engine ID that it has just reported. The switch may have just restarted",
        ),
        UsmReportKind::UnknownUser => login_refused("the check of the user name"),
        UsmReportKind::WrongDigest => {
            login_refused("the authentication with `auth_protocol` and `auth_password`")
        }
        UsmReportKind::DecryptionError => {
            login_refused("the decryption with `priv_protocol` and `priv_password`")
        }
        UsmReportKind::UnsupportedSecurityLevel => login_refused(
            "the check of the SNMPv3 security level (on the switch, set the user's level to authPriv)",
        ),
        UsmReportKind::Other => {
            malformed_response("the switch rejected the SNMPv3 request for an unknown reason")
        }
    }
}

fn bindings_or_error(response: Pdu) -> Result<Vec<VarBind>, DeviceError> {
    if response.error_status == status::NO_ERROR {
        return Ok(response.bindings);
    }
    let name = message::error_name(response.error_status);
    if message::is_access_denied(response.error_status) {
        Err(DeviceError::PrivilegeTooLow {
            detail: format!("this login lacks permission to read the port: {name}"),
        })
    } else {
        Err(DeviceError::Refused {
            code: format!("the switch could not report the state of its ports: {name}"),
        })
    }
}

/// Generates an unpredictable id for a request or a message. Ids have 31 bits (RFC 3416).
fn random_id() -> Result<i64, DeviceError> {
    Ok(i64::from(u32::from_be_bytes(random_bytes()?) >> 1))
}

fn random_bytes<const N: usize>() -> Result<[u8; N], DeviceError> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| DeviceError::Refused { code: "the kernel provides no random bytes".to_owned() })?;
    Ok(bytes)
}

fn malformed_response(detail: &str) -> DeviceError {
    DeviceError::MalformedResponse { detail: format!("SNMP: {detail}") }
}

fn socket_error(error: &std::io::Error) -> DeviceError {
    DeviceError::Unreachable { error: sanitize(&format!("SNMP: {error}")) }
}
