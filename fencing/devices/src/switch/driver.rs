//! Implements the fence commands for one port of a managed switch.
//!
//! The index of a port can change when the switch reboots or gets a new module. If the port is configured by
//! name, each command therefore verifies the last known index, and searches for the port again if necessary.
//!
//! SNMP runs over UDP, so a set request that was retransmitted or never answered may still be in the network.
//! The driver remembers such a request, and delays the opposite request until the earlier one can no longer
//! arrive. Otherwise, a late "enable" could reconnect a host that has been confirmed as isolated, and a late
//! "disable" could disconnect one that has rejoined.

use std::time::Duration;

use palisade_config::SwitchPort;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::{self, Instant};

use super::codec::{self, ADMIN_DOWN, ADMIN_UP, PortState};
use super::message::{error_name, status};
use super::session::{CachedKeys, InFlightSet, SnmpSession, SnmpTimeoutDiagnosis};
use super::{Settings, SwitchConfig};
use crate::text::sanitize;
use crate::warrant::DATAGRAM_LIFETIME;
use crate::{FenceDriver, Warrant};

/// How long to wait for the response to a set request. Some switches save their configuration before they
/// respond.
const SET_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times a set request is transmitted before the driver gives up.
const MAX_SET_TRANSMISSIONS: u32 = 4;
/// The maximum number of ports to examine when searching for a port by name. A stack of switches has a few
/// hundred physical ports, and a few thousand including virtual ones.
const MAX_PORTS: usize = 8192;

/// The driver for the port of one host on a managed switch.
pub struct SwitchDriver {
    config: SwitchConfig,
    keys: Option<CachedKeys>,
    /// The index at which the port was last found.
    last_index: Option<u32>,
    /// An earlier set request that may still reach the switch.
    in_flight: Option<InFlightSet>,
}

impl FenceDriver for SwitchDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        let mut diagnosis = SnmpTimeoutDiagnosis::default();
        match time::timeout_at(warrant.deadline, self.execute(command, &warrant, &mut diagnosis)).await {
            Ok(result) => result,
            Err(_) => Err(diagnosis.to_device_error(started.elapsed())),
        }
    }
}

impl SwitchDriver {
    /// Creates the driver without contacting the switch.
    #[must_use]
    pub fn new(config: SwitchConfig) -> Self {
        Self { config, keys: None, last_index: None, in_flight: None }
    }

    async fn execute(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
        diagnosis: &mut SnmpTimeoutDiagnosis,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even query the switch for an off or on command that this host may no longer send.
        warrant.check_if_switching(command)?;
        match command {
            DeviceCommand::Off => self.wait_for_opposite_request(ADMIN_DOWN).await,
            DeviceCommand::On => self.wait_for_opposite_request(ADMIN_UP).await,
            DeviceCommand::Read | DeviceCommand::VerifyPath => {}
        }
        let Self { config, keys, last_index, in_flight } = self;
        let mut session = SnmpSession::open(config, keys, diagnosis).await?;
        let settings = &config.settings;
        let (index, port) = find_port(&mut session, settings, *last_index).await?;
        *last_index = Some(index);
        let reading = port.reading();
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reading)),
            DeviceCommand::VerifyPath => {
                let may_fence = has_write_access(&mut session, index).await?;
                let identity = settings.alias.clone();
                Ok(DeviceResponse::PathVerified(VerifiedFencePath { identity, may_fence, reading }))
            }
            DeviceCommand::Off if reading == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reading == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::Off => {
                set_admin_status(&mut session, settings, index, ADMIN_DOWN, warrant, in_flight).await
            }
            DeviceCommand::On => {
                set_admin_status(&mut session, settings, index, ADMIN_UP, warrant, in_flight).await
            }
        }
    }

    /// Waits until an earlier request for the opposite of `admin_status` can no longer reach the switch.
    async fn wait_for_opposite_request(&mut self, admin_status: i64) {
        let Some(earlier) = self.in_flight else { return };
        let is_opposite = earlier.admin_status != admin_status;
        if is_opposite {
            time::sleep_until(earlier.last_sent_at + DATAGRAM_LIFETIME).await;
        }
        // Keep the record of a recent request for the same status. That request may still take effect, so it
        // is counted as an earlier transmission of the new request.
        if is_opposite || earlier.last_sent_at.elapsed() >= DATAGRAM_LIFETIME {
            self.in_flight = None;
        }
    }
}

/// Returns the index and the state of the configured port. Fails if the port belongs to another host
/// (SAFE-4).
async fn find_port(
    session: &mut SnmpSession<'_>,
    settings: &Settings,
    last_index: Option<u32>,
) -> Result<(u32, PortState), DeviceError> {
    let name = match &settings.port {
        SwitchPort::Index(index) => {
            let port = read_port(session, *index).await?.ok_or_else(|| DeviceError::Refused {
                code: format!("the switch has no port with index {index}"),
            })?;
            verify_alias(settings, &port)?;
            return Ok((*index, port));
        }
        SwitchPort::Name(name) => name.as_bytes(),
    };
    if let Some(index) = last_index
        && let Some(port) = read_port(session, index).await?
        && port.name.as_deref() == Some(name)
    {
        verify_alias(settings, &port)?;
        return Ok((index, port));
    }
    let index = find_index_by_name(session, name).await?;
    match read_port(session, index).await? {
        Some(port) if port.name.as_deref() == Some(name) => {
            verify_alias(settings, &port)?;
            Ok((index, port))
        }
        Some(_) | None => {
            Err(DeviceError::Refused { code: "the switch is renumbering its ports".to_owned() })
        }
    }
}

async fn read_port(session: &mut SnmpSession<'_>, index: u32) -> Result<Option<PortState>, DeviceError> {
    PortState::parse(index, &session.get(PortState::query_bindings(index)).await?)
}

/// Searches all ports for `name`. Fails unless exactly one port has that name.
async fn find_index_by_name(session: &mut SnmpSession<'_>, name: &[u8]) -> Result<u32, DeviceError> {
    let printable_name = sanitize(&String::from_utf8_lossy(name));
    let refused = |count: &str| DeviceError::Refused {
        code: format!("the switch has {count} called {printable_name}"),
    };
    let mut found = None;
    let mut ports_seen = 0;
    let mut next_oid = Some(codec::port_names_oid());
    while let Some(oid) = next_oid {
        let step = codec::parse_walk_step(&oid, &session.get_bulk(oid.clone()).await?)?;
        ports_seen += step.ports.len();
        if ports_seen > MAX_PORTS {
            return Err(DeviceError::MalformedResponse {
                detail: format!(
                    "SNMP: the switch lists more than {MAX_PORTS} ports, so the port cannot be found by its name. Write the port's ifIndex in `port`"
                ),
            });
        }
        for (index, _) in step.ports.into_iter().filter(|(_, port_name)| port_name == name) {
            if found.is_some() {
                return Err(refused("two ports"));
            }
            found = Some(index);
        }
        next_oid = step.continue_after;
    }
    found.ok_or_else(|| refused("no port"))
}

/// SAFE-4: fails if the port has a different alias from the configured one, because such a port belongs to
/// another host.
fn verify_alias(settings: &Settings, port: &PortState) -> Result<(), DeviceError> {
    if port.alias == settings.alias.0.as_bytes() {
        return Ok(());
    }
    let found = DeviceIdentity(sanitize(&String::from_utf8_lossy(&port.alias)));
    Err(DeviceError::WrongIdentity { expected: settings.alias.clone(), found })
}

/// Tests whether the login may disable the port, without changing the port.
async fn has_write_access(session: &mut SnmpSession<'_>, index: u32) -> Result<bool, DeviceError> {
    let error_status = session.test_write(codec::write_test_bindings(index)).await?;
    if let Some(error) = codec::not_writable_failure(error_status) {
        return Err(error);
    }
    codec::may_write(error_status).ok_or_else(|| {
        let name = error_name(error_status);
        let code = format!(
            "cannot determine whether this SNMP login has permission to close the port. The switch reported: {name}"
        );
        DeviceError::Refused { code }
    })
}

/// Enables or disables the port. The request is retransmitted only after a reading has shown that it did not
/// take effect.
async fn set_admin_status(
    session: &mut SnmpSession<'_>,
    settings: &Settings,
    index: u32,
    admin_status: i64,
    warrant: &Warrant,
    in_flight: &mut Option<InFlightSet>,
) -> Result<DeviceResponse, DeviceError> {
    let request = session.prepare_set(admin_status, codec::admin_status_bindings(index, admin_status))?;
    let earlier_transmissions = in_flight.map_or(0, |earlier| earlier.transmissions);
    for attempt in 1..=MAX_SET_TRANSMISSIONS {
        if let Some(error_status) =
            session.send_set(&request, warrant, in_flight, SET_RESPONSE_TIMEOUT).await?
        {
            if attempt == 1 && earlier_transmissions == 0 {
                // The only transmission has been answered, so nothing is left in the network.
                *in_flight = None;
            }
            return match error_status {
                status::NO_ERROR => Ok(DeviceResponse::Acknowledged),
                _ => Err(codec::set_failure(error_status, attempt.saturating_add(earlier_transmissions))),
            };
        }
        // Either the request or its response was lost. If the port already has the new status, only the
        // response was lost.
        if reread_port(session, settings, index).await?.admin_status == admin_status {
            return Ok(DeviceResponse::Acknowledged);
        }
    }
    Err(DeviceError::MalformedResponse {
        detail: format!(
            "SNMP: the switch did not answer the command, which was sent {MAX_SET_TRANSMISSIONS} times"
        ),
    })
}

/// Reads the port after an unanswered set request. Every error says that the request may have taken effect.
async fn reread_port(
    session: &mut SnmpSession<'_>,
    settings: &Settings,
    index: u32,
) -> Result<PortState, DeviceError> {
    let outcome_unknown = |reason: &str| DeviceError::MalformedResponse {
        detail: format!("{reason}. The command may have taken effect"),
    };
    match read_port(session, index).await {
        Ok(Some(port)) if verify_alias(settings, &port).is_ok() => Ok(port),
        Ok(Some(_) | None) => {
            Err(outcome_unknown("SNMP: the port was renamed or renumbered during the command"))
        }
        Err(error) => Err(outcome_unknown(&error.to_string())),
    }
}
