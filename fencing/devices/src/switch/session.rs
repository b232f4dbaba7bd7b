//! Questions and orders on one UDP socket, which lives as long as one command.
//!
//! An answer counts only if it carries the number of the question, drawn at random for each: what is late, doubled or another's is
//! passed over. A question is repeated freely. An order is sent again only after the switch was asked meanwhile and has not carried
//! it out.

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
use super::message::{self, Pdu, PduKind, SnmpValue, VarBind};
use super::usm::{self, ANSWER_LEN_MAX, SnmpEngine, UsmKeys, UsmMessage, UsmReportKind};
use crate::text::sanitize;
use crate::warrant::no_answer;
use crate::{Secret, Warrant};

/// Copies of one question, the first after no wait; each waits twice as long as the one before. More would only fill a busy
/// switch's queue.
const COPIES_MAX: u32 = 6;
const FIRST_WAIT: Duration = Duration::from_millis(250);
/// How many names one step of a walk asks for: their answer fits in one packet.
const STEP_LEN: i64 = 24;

/// What went wrong by the way, for when the time is over: the difference between a silent switch and a babbling one.
#[derive(Default)]
pub(super) struct SnmpTimeoutDiagnosis(Option<BerError>);

impl SnmpTimeoutDiagnosis {
    pub(super) fn to_device_error(&self, waited: Duration) -> DeviceError {
        match self.0 {
            Some(last) => DeviceError::MalformedResponse { detail: format!("SNMP: {last}") },
            None => no_answer(waited),
        }
    }
}

/// A login at a switch, for one command.
pub(super) struct SnmpSession<'a> {
    socket: UdpSocket,
    address: SocketAddr,
    login: &'a SnmpLogin<Secret>,
    user: Option<User<'a>>,
    trouble: &'a mut SnmpTimeoutDiagnosis,
    buffer: Vec<u8>,
}

/// What a user's messages are sealed with.
struct User<'a> {
    name: &'a str,
    keys: &'a UsmKeys,
    engine: SnmpEngine,
    /// When its time was told.
    heard: Instant,
}

/// Keys of an engine that was spoken to before: making them takes a million bytes of hashing.
pub(super) type CachedKeys = Option<(Vec<u8>, UsmKeys)>;

/// An order on its way: how many copies of it, the last one when.
#[derive(Clone, Copy)]
pub(super) struct SentOrder {
    pub(super) admin_status: i64,
    pub(super) transmissions: u32,
    pub(super) last_sent_at: Instant,
}

impl<'a> SnmpSession<'a> {
    /// Binds a socket and, for a user, asks for the engine and makes the keys that are right there. Sends no order.
    pub(super) async fn open(
        config: &'a SwitchConfig,
        known: &'a mut CachedKeys,
        trouble: &'a mut SnmpTimeoutDiagnosis,
    ) -> Result<Self, DeviceError> {
        let socket = open_socket(config.settings.address).await.map_err(|error| unreachable(&error))?;
        let buffer = vec![0; ANSWER_LEN_MAX];
        let mut session = Self {
            socket,
            address: config.settings.address,
            login: &config.login,
            user: None,
            trouble,
            buffer,
        };
        if let SnmpLogin::User { user, auth, auth_password, priv_password } = &config.login {
            let engine = session.discover().await?;
            if known.as_ref().is_none_or(|(id, _)| *id != engine.id) {
                let keys = UsmKeys::new(*auth, auth_password.expose(), priv_password.expose(), &engine.id);
                *known = Some((engine.id.clone(), keys));
            }
            let keys = known.as_ref().map(|(_, keys)| keys);
            session.user = keys.map(|keys| User { name: user, keys, engine, heard: Instant::now() });
        }
        Ok(session)
    }

    /// The engine's name and time, as whoever answers says; the keys that come of it are right at the engine of that name only.
    async fn discover(&mut self) -> Result<SnmpEngine, DeviceError> {
        let id = number()?;
        let asked = usm::discovery_request(id);
        let heard = self.repeatedly(&asked, |_, bytes| match usm::unseal(bytes, None)? {
            UsmMessage::Report { message_id, kind: UsmReportKind::UnknownEngine, engine, .. }
                if message_id == id && !engine.id.is_empty() =>
            {
                Ok(Some(engine))
            }
            UsmMessage::Report { .. } | UsmMessage::Answer { .. } => Ok(None),
        });
        heard.await
    }

    /// The value of each object.
    pub(super) async fn get(&mut self, bindings: Vec<VarBind>) -> Result<Vec<VarBind>, DeviceError> {
        let answer = self.ask(PduKind::Get, (0, 0), bindings).await?;
        well(answer)
    }

    /// What follows `from`.
    pub(super) async fn get_next(&mut self, from: Oid) -> Result<Vec<VarBind>, DeviceError> {
        let answer = self.ask(PduKind::GetBulk, (0, STEP_LEN), vec![(from, SnmpValue::Null)]).await?;
        well(answer)
    }

    /// What a write that cannot be carried out is refused with.
    pub(super) async fn test_write(&mut self, impossible: Vec<VarBind>) -> Result<i64, DeviceError> {
        Ok(self.ask(PduKind::Set, (0, 0), impossible).await?.error_status)
    }

    async fn ask(
        &mut self,
        kind: PduKind,
        (status, index): (i64, i64),
        bindings: Vec<VarBind>,
    ) -> Result<Pdu, DeviceError> {
        let pdu = Pdu { kind, request_id: number()?, error_status: status, error_index: index, bindings };
        // Once more with the engine's own time, if it says that ours is wrong.
        for _ in 0..2 {
            let (id, sealed) = self.seal(&pdu)?;
            let request = pdu.request_id;
            match self.repeatedly(&sealed, |session, bytes| session.heard(bytes, id, request)).await? {
                Heard::Answer(answer) => return Ok(answer),
                Heard::Resync(engine) => self.resync(engine),
                Heard::Refused(failure) => return Err(failure),
            }
        }
        Err(garbage(
            "the switch keeps rejecting the time in the SNMPv3 requests, although the switch itself has just reported that time",
        ))
    }

    /// Sends one copy of an order if the warrant still holds (SAFE-2), and waits for its answer for `wait`; `None`: there was none.
    pub(super) async fn send_order(
        &mut self,
        order: &Order,
        warrant: &Warrant,
        sent: &mut Option<SentOrder>,
        wait: Duration,
    ) -> Result<Option<i64>, DeviceError> {
        warrant.check()?; // SAFE-2
        let copies = sent.map_or(0, |sent| sent.transmissions).saturating_add(1);
        // Before it leaves: whoever drops this future leaves the order in doubt.
        *sent = Some(SentOrder {
            admin_status: order.admin,
            transmissions: copies,
            last_sent_at: Instant::now(),
        });
        self.socket.send_to(&order.sealed, self.address).await.map_err(|error| unreachable(&error))?;
        let answer = self.receive(Instant::now() + wait, |session, bytes| {
            session.heard(bytes, order.message_id, order.request)
        });
        match answer.await? {
            None => Ok(None),
            Some(Heard::Answer(answer)) => Ok(Some(answer.error_status)),
            // Its clock was reset under way: it took no order (RFC 3414 section 3.2.7). So says whoever has the keys.
            Some(Heard::Resync(_)) if copies == 1 => Err(DeviceError::Refused {
                code: "the switch has just restarted, so nothing was done".to_owned(),
            }),
            // What nobody has signed is no word that nothing was done.
            Some(Heard::Resync(_) | Heard::Refused(_)) => Err(DeviceError::MalformedResponse {
                detail:
                    "SNMP: the switch sent an error report instead of an answer. The command may have taken effect"
                        .to_owned(),
            }),
        }
    }

    /// An order, sealed once for all of its copies.
    pub(super) fn seal_order(&self, admin: i64, bindings: Vec<VarBind>) -> Result<Order, DeviceError> {
        let pdu =
            Pdu { kind: PduKind::Set, request_id: number()?, error_status: 0, error_index: 0, bindings };
        let (message_id, sealed) = self.seal(&pdu)?;
        Ok(Order { admin, request: pdu.request_id, message_id, sealed })
    }

    fn seal(&self, pdu: &Pdu) -> Result<(i64, Vec<u8>), DeviceError> {
        let id = number()?;
        let sealed = match (&self.user, self.login) {
            (Some(user), _) => {
                let passed = u32::try_from(user.heard.elapsed().as_secs()).unwrap_or(u32::MAX);
                let engine = SnmpEngine {
                    uptime_seconds: user.engine.uptime_seconds.saturating_add(passed),
                    ..user.engine.clone()
                };
                usm::seal(user.name, user.keys, &engine, random()?, id, pdu)
            }
            (None, SnmpLogin::Community(community)) => message::encode_v2c(community.expose(), pdu),
            // Discovery goes before; without it there is no session.
            (None, SnmpLogin::User { .. }) => Vec::new(),
        };
        Ok((id, sealed))
    }

    fn resync(&mut self, engine: SnmpEngine) {
        if let Some(user) = &mut self.user {
            user.engine = engine;
            user.heard = Instant::now();
        }
    }

    /// What a datagram says to the question with these numbers; `None`: it is not about it.
    fn heard(&self, bytes: &[u8], id: i64, request: i64) -> Result<Option<Heard>, BerError> {
        let answer = match (&self.user, self.login) {
            (None, SnmpLogin::Community(community)) => message::decode_v2c(community.expose(), bytes)?,
            (Some(User { name, keys, engine, .. }), _) => {
                match usm::unseal(bytes, Some((name, keys, &engine.id)))? {
                    UsmMessage::Answer { message_id, .. } | UsmMessage::Report { message_id, .. }
                        if message_id != id =>
                    {
                        return Ok(None);
                    }
                    UsmMessage::Answer { pdu, .. } => pdu,
                    UsmMessage::Report { kind: what, engine, is_signed: signed, .. } => {
                        return Ok(Some(reported(what, engine, signed)));
                    }
                }
            }
            (None, SnmpLogin::User { .. }) => return Ok(None),
        };
        Ok((answer.request_id == request).then_some(Heard::Answer(answer)))
    }

    /// Asks until `hear` makes something of an answer. The caller's deadline ends it.
    async fn repeatedly<T>(
        &mut self,
        question: &[u8],
        hear: impl Fn(&Self, &[u8]) -> Result<Option<T>, BerError>,
    ) -> Result<T, DeviceError> {
        let mut wait = FIRST_WAIT;
        for _ in 0..COPIES_MAX {
            self.socket.send_to(question, self.address).await.map_err(|error| unreachable(&error))?;
            if let Some(heard) = self.receive(Instant::now() + wait, &hear).await? {
                return Ok(heard);
            }
            wait *= 2;
        }
        // Past the last copy nothing is left but to wait for a late answer.
        loop {
            if let Some(heard) = self.receive(Instant::now() + wait, &hear).await? {
                return Ok(heard);
            }
        }
    }

    /// The first datagram of which `hear` makes something; `None` once it is `until`.
    async fn receive<T>(
        &mut self,
        until: Instant,
        hear: impl Fn(&Self, &[u8]) -> Result<Option<T>, BerError>,
    ) -> Result<Option<T>, DeviceError> {
        loop {
            let received = time::timeout_at(until, self.socket.recv_from(&mut self.buffer)).await;
            let Ok(received) = received else { return Ok(None) };
            let (len, _) = received.map_err(|error| unreachable(&error))?;
            match hear(self, self.buffer.get(..len).unwrap_or_default()) {
                Ok(Some(heard)) => return Ok(Some(heard)),
                // Late and doubled datagrams are how UDP is.
                Ok(None) => {}
                Err(wrong) => self.trouble.0 = Some(wrong),
            }
        }
    }
}

/// A socket that hears answers from everywhere, since switches with several addresses answer from another one than was asked; whose an
/// answer is, its number and seal say. The system's word that nobody is there comes as well, as to a socket with one peer.
async fn open_socket(to: SocketAddr) -> std::io::Result<UdpSocket> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    if to.is_ipv4() {
        setsockopt(&socket, Ipv4RecvErr, &true)?;
    } else {
        setsockopt(&socket, Ipv6RecvErr, &true)?;
    }
    Ok(socket)
}

/// A write, with the numbers of its answer.
pub(super) struct Order {
    pub(super) admin: i64,
    request: i64,
    message_id: i64,
    sealed: Vec<u8>,
}

enum Heard {
    Answer(Pdu),
    /// The engine says, signed, what its time is.
    Resync(SnmpEngine),
    Refused(DeviceError),
}

/// What a report means.
fn reported(what: UsmReportKind, engine: SnmpEngine, signed: bool) -> Heard {
    let refused = |at: &str| Heard::Refused(DeviceError::LoginRefused { step: at.to_owned() });
    let odd = |words: &str| Heard::Refused(garbage(words));
    match what {
        UsmReportKind::NotInTimeWindow if signed => Heard::Resync(engine),
        // No word of the password: a switch that boots may say either of these two, and the next command finds its clock anew.
        UsmReportKind::NotInTimeWindow => {
            odd("the switch rejected the time in the SNMPv3 request. The switch may have just restarted")
        }
        UsmReportKind::UnknownEngine => odd(
            "the switch rejected the SNMPv3 engine ID that the switch itself has just reported. The switch may have just restarted",
        ),
        UsmReportKind::UnknownUser => refused("the check of the user name"),
        UsmReportKind::WrongDigest => refused("the authentication with `auth_protocol` and `auth_password`"),
        UsmReportKind::DecryptionError => refused("the decryption with `priv_protocol` and `priv_password`"),
        UsmReportKind::UnsupportedSecurityLevel => refused(
            "the check of the SNMPv3 security level (on the switch, set the user's level to authPriv)",
        ),
        UsmReportKind::Other => odd("the switch rejected the SNMPv3 request for an unknown reason"),
    }
}

/// An answer without an error.
fn well(answer: Pdu) -> Result<Vec<VarBind>, DeviceError> {
    match answer.error_status {
        0 => Ok(answer.bindings),
        status if message::is_access_denied(status) => {
            let detail =
                format!("this login lacks permission to read the port: {}", message::error_name(status));
            Err(DeviceError::PrivilegeTooLow { detail })
        }
        status => Err(DeviceError::Refused {
            code: format!(
                "the switch could not report the state of its ports: {}",
                message::error_name(status)
            ),
        }),
    }
}

/// A number that nobody guesses and no answer to an earlier question carries. RFC 3416 has 31 bits for it.
fn number() -> Result<i64, DeviceError> {
    Ok(i64::from(u32::from_be_bytes(random()?) >> 1))
}

fn random<const N: usize>() -> Result<[u8; N], DeviceError> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| DeviceError::Refused { code: "the kernel provides no random bytes".to_owned() })?;
    Ok(bytes)
}

fn garbage(words: &str) -> DeviceError {
    DeviceError::MalformedResponse { detail: format!("SNMP: {words}") }
}

fn unreachable(error: &std::io::Error) -> DeviceError {
    DeviceError::Unreachable { error: sanitize(&format!("SNMP: {error}")) }
}
