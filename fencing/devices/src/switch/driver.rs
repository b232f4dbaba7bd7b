//! The device: one port of a switch, known by its alias.
//!
//! The port's index is looked up by its name in each command, since indices change when a switch boots or a module is added; the
//! last one is only where the look begins. An order whose fate is not certain (no answer, or more copies than one) is remembered:
//! the opposite one waits until no copy of it can be on its way any more, or a late "down" would undo an "up", and a late "up" a
//! proof.

use std::time::Duration;

use palisade_config::SwitchPort;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::{self, Instant};

use super::codec::{self, ADMIN_DOWN, ADMIN_UP, PortState};
use super::session::{CachedKeys, SentOrder, SnmpSession, SnmpTimeoutDiagnosis};
use super::{Settings, SwitchConfig};
use crate::text::sanitize;
use crate::warrant::DATAGRAM_LIFETIME;
use crate::{FenceDriver, Warrant};

/// For the answer to an order; some switches write their configuration before they give it.
const ORDER_WAIT: Duration = Duration::from_secs(1);
/// Copies of an order: the switch was asked after each, and had not carried it out.
const ORDER_COPIES_MAX: u32 = 4;
/// More ports than any switch has; a stack has some hundred, with its virtual ones some thousand.
const PORTS_MAX: usize = 8192;

/// The driver for the port of one host on a managed switch.
pub struct SwitchDriver {
    config: SwitchConfig,
    keys: CachedKeys,
    /// Where the port was last.
    index: Option<u32>,
    /// An order of which a copy may still take effect.
    unsettled: Option<SentOrder>,
}

impl FenceDriver for SwitchDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        let mut trouble = SnmpTimeoutDiagnosis::default();
        match time::timeout_at(warrant.deadline, self.carry_out(command, &warrant, &mut trouble)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(trouble.to_device_error(started.elapsed())),
        }
    }
}

impl SwitchDriver {
    /// A driver that has not connected yet.
    #[must_use]
    pub fn new(config: SwitchConfig) -> Self {
        Self { config, keys: None, index: None, unsettled: None }
    }

    async fn carry_out(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
        trouble: &mut SnmpTimeoutDiagnosis,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a look for an order that may not be given any more.
        warrant.check_for(command)?;
        match command {
            DeviceCommand::Off => self.settle(ADMIN_DOWN).await,
            DeviceCommand::On => self.settle(ADMIN_UP).await,
            DeviceCommand::Read | DeviceCommand::VerifyPath => {}
        }
        let Self { config, keys, index: hint, unsettled } = self;
        let mut session = SnmpSession::open(config, keys, trouble).await?;
        let settings = &config.settings;
        let (index, port) = find(&mut session, settings, *hint).await?;
        *hint = Some(index);
        let reads = port.reading();
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reads)),
            DeviceCommand::VerifyPath => {
                let status = session.test_write(codec::write_test_bindings(index)).await?;
                if let Some(failure) = codec::not_writable_failure(status) {
                    return Err(failure);
                }
                let may_fence = codec::may_write(status).ok_or_else(|| {
                    let name = super::message::error_name(status);
                    let code = format!("cannot determine whether this SNMP login has permission to close the port. The switch reported: {name}");
                    DeviceError::Refused { code }
                })?;
                let identity = settings.alias.clone();
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence, reading: reads }))
            }
            DeviceCommand::Off if reads == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reads == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::Off => obey(&mut session, settings, (index, ADMIN_DOWN), warrant, unsettled).await,
            DeviceCommand::On => obey(&mut session, settings, (index, ADMIN_UP), warrant, unsettled).await,
        }
    }

    /// Waits until no copy of the opposite order can take effect any more.
    async fn settle(&mut self, admin: i64) {
        if let Some(sent) = self.unsettled.filter(|sent| sent.admin_status != admin) {
            time::sleep_until(sent.last_sent_at + DATAGRAM_LIFETIME).await;
        }
        // What is left is of this very order, and adds nothing to it; or it is settled.
        self.unsettled
            .take_if(|sent| sent.admin_status != admin || sent.last_sent_at.elapsed() >= DATAGRAM_LIFETIME);
    }
}

/// The port with the configured name, and its index. It is the configured host's (SAFE-4).
async fn find(
    session: &mut SnmpSession<'_>,
    settings: &Settings,
    hint: Option<u32>,
) -> Result<(u32, PortState), DeviceError> {
    let name = match &settings.port {
        SwitchPort::Index(index) => {
            let port = look(session, *index).await?.ok_or_else(|| DeviceError::Refused {
                code: format!("the switch has no port with index {index}"),
            })?;
            return Ok((*index, ours(settings, port)?));
        }
        SwitchPort::Name(name) => name.as_bytes(),
    };
    if let Some(index) = hint
        && let Some(port) = look(session, index).await?
        && port.name.as_deref() == Some(name)
    {
        return Ok((index, ours(settings, port)?));
    }
    let index = search(session, name).await?;
    match look(session, index).await? {
        Some(port) if port.name.as_deref() == Some(name) => Ok((index, ours(settings, port)?)),
        Some(_) | None => {
            Err(DeviceError::Refused { code: "the switch is renumbering its ports".to_owned() })
        }
    }
}

async fn look(session: &mut SnmpSession<'_>, index: u32) -> Result<Option<PortState>, DeviceError> {
    PortState::parse(index, &session.get(PortState::query_bindings(index)).await?)
}

/// The index of the one port with this name.
async fn search(session: &mut SnmpSession<'_>, name: &[u8]) -> Result<u32, DeviceError> {
    let shown = sanitize(&String::from_utf8_lossy(name));
    let refused =
        |words: &str| DeviceError::Refused { code: format!("the switch has {words} called {shown}") };
    let mut found = None;
    let mut seen = 0;
    let mut from = Some(codec::port_names_oid());
    while let Some(at) = from {
        let (ports, next) = codec::parse_walk_step(&at, &session.get_next(at.clone()).await?)?;
        seen += ports.len();
        if seen > PORTS_MAX {
            return Err(DeviceError::MalformedResponse {
                detail: format!(
                    "SNMP: the switch lists more than {PORTS_MAX} ports, so the port cannot be found by its name. Write the port's ifIndex in `port`"
                ),
            });
        }
        for (index, _) in ports.into_iter().filter(|(_, told)| told == name) {
            if found.replace(index).is_some() {
                return Err(refused("two ports"));
            }
        }
        from = next;
    }
    found.ok_or_else(|| refused("no port"))
}

/// SAFE-4: no order to another host's port.
fn ours(settings: &Settings, port: PortState) -> Result<PortState, DeviceError> {
    if port.alias == settings.alias.0.as_bytes() {
        return Ok(port);
    }
    let found = DeviceIdentity(sanitize(&String::from_utf8_lossy(&port.alias)));
    Err(DeviceError::WrongIdentity { expected: settings.alias.clone(), found })
}

/// Opens or closes the port.
async fn obey(
    session: &mut SnmpSession<'_>,
    settings: &Settings,
    (index, admin): (u32, i64),
    warrant: &Warrant,
    unsettled: &mut Option<SentOrder>,
) -> Result<DeviceResponse, DeviceError> {
    let order = session.seal_order(admin, codec::admin_status_bindings(index, admin))?;
    let earlier = unsettled.map_or(0, |sent| sent.transmissions);
    for copies in 1..=ORDER_COPIES_MAX {
        match session.send_order(&order, warrant, unsettled, ORDER_WAIT).await? {
            Some(status) => {
                if copies == 1 && earlier == 0 {
                    *unsettled = None;
                }
                return match status {
                    0 => Ok(DeviceResponse::Acknowledged),
                    status => Err(codec::order_failure(status, copies.saturating_add(earlier))),
                };
            }
            // Was it lost on its way there, or its answer on the way back?
            None => {
                let in_doubt = |words: &str| DeviceError::MalformedResponse {
                    detail: format!("{words}. The command may have taken effect"),
                };
                // Whatever goes wrong now, a copy is out: no failure may say that nothing was done.
                let port = look(session, index).await.map_err(|failure| in_doubt(&failure.to_string()))?;
                let port = port.filter(|port| ours(settings, port.clone()).is_ok());
                let port = port
                    .ok_or_else(|| in_doubt("SNMP: the port was renamed or renumbered during the command"))?;
                if port.admin_status == admin {
                    return Ok(DeviceResponse::Acknowledged);
                }
            }
        }
    }
    // It answers questions and no order.
    Err(DeviceError::MalformedResponse {
        detail: format!(
            "SNMP: the switch did not answer the command, although the command was sent {ORDER_COPIES_MAX} times"
        ),
    })
}
