//! Implements the fence commands for a baseboard management controller (BMC) that speaks IPMI.
//!
//! The driver logs in on first use and keeps the session open. If the BMC has lost the session, the driver
//! logs in again within the same command. SAFE-4: a session is used for readings and power commands only
//! after it has been *verified*, which means that the BMC has reported the configured GUID or MAC address in
//! that same session, and has granted the configured privilege.
//!
//! A power command that was retransmitted or never acknowledged may still be in the network or in the BMC's
//! queue. A late "on" could restart a host that has been confirmed as off, and a late "off" could stop one
//! that has rejoined. The driver therefore remembers such a *pending* command, and delays the opposite
//! command until the pending one can no longer take effect.

use std::time::Duration;

use ipmi_rs_core::connection::{IpmiCommand, Message};
use palisade_config::IpmiIdentity;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::{self, Instant};

use super::identity::{CURRENT_CHANNEL, mac_address_request, parse_mac_address};
use super::login::{self, LoginLatency, LoginPriority, privilege_too_low};
use super::message::{
    BmcResponse, ChassisControl, CompletionCode, GetChassisStatus, GetSystemGuid, SetSessionPrivilege,
};
use super::session::{
    IpmiSession, MAX_POWER_COMMAND_TRANSMISSIONS, PowerCommandError, SessionLostError, Transmissions,
};
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use super::{IpmiConfig, Settings};
use crate::recent_reading::RecentReading;
use crate::warrant::DATAGRAM_LIFETIME;
use crate::{FenceDriver, Warrant};

/// How many times a power command is retried if the BMC reports that it is busy.
const MAX_BUSY_RETRIES: u32 = 3;
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);

// Completion codes (IPMI 2.0 table 5-2).
const OK: u8 = 0x00;
const FIRST_COMMAND_SPECIFIC: u8 = 0x80;
const LAST_COMMAND_SPECIFIC: u8 = 0xbe;
const NODE_BUSY: u8 = 0xc0;
const INVALID_COMMAND: u8 = 0xc1;
const TIMEOUT: u8 = 0xc3;
const OUT_OF_SPACE: u8 = 0xc4;
const RESPONSE_UNAVAILABLE: u8 = 0xce;
const DUPLICATE_REQUEST: u8 = 0xcf;
const SDR_UPDATE_IN_PROGRESS: u8 = 0xd0;
const FIRMWARE_UPDATE_IN_PROGRESS: u8 = 0xd1;
const INITIALIZING: u8 = 0xd2;
const INSUFFICIENT_PRIVILEGE: u8 = 0xd4;
const NOT_IN_PRESENT_STATE: u8 = 0xd5;
const UNSPECIFIED: u8 = 0xff;

// The command-specific completion codes of Set Session Privilege Level (section 22.18).
const PRIVILEGE_NOT_FOR_USER: u8 = 0x80;
const PRIVILEGE_OVER_LIMIT: u8 = 0x81;

/// The completion codes with which a BMC rejects a command only temporarily.
const BUSY_CODES: [u8; 3] = [NODE_BUSY, OUT_OF_SPACE, INITIALIZING];

const USE_MAC_HINT: &str = "If this persists, replace the device's `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host";
const RESTART_BMC_HINT: &str = "If this persists, restart the BMC with `ipmitool mc reset cold` on its host";

/// The driver for a BMC that is controlled over IPMI.
pub struct IpmiDriver {
    config: IpmiConfig,
    /// The verified session, if there is one.
    session: Option<IpmiSession>,
    /// A session that is logged in but not verified yet. The session is kept across commands, because a slow
    /// BMC may not complete both steps before one command's deadline.
    unverified_session: Option<IpmiSession>,
    /// The number of logins and session verifications that have succeeded.
    completed_steps: u64,
    pending_command: Option<PendingPowerCommand>,
    recent_reading: RecentReading<DeviceReading>,
    login_latency: LoginLatency,
    /// The priority for logins during the current command.
    login_priority: LoginPriority,
    /// Whether a session was abandoned during the current command. The BMC may only have been slow, so the
    /// next session uses a longer timeout.
    has_abandoned_session: bool,
    /// The problems observed during the current command, which are reported if the command times out.
    diagnosis: IpmiTimeoutDiagnosis,
}

/// A power command of which at least one transmission may still take effect.
struct PendingPowerCommand {
    control: ChassisControl,
    transmissions: Transmissions,
    /// Whether a session that carried the command was lost without the BMC confirming that it is closed.
    was_session_lost: bool,
}

impl FenceDriver for IpmiDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        self.diagnosis = IpmiTimeoutDiagnosis::default();
        self.has_abandoned_session = false;
        self.login_priority = if command == DeviceCommand::VerifyPath {
            LoginPriority::SaveSessionSlots
        } else {
            LoginPriority::Speed
        };
        if let Some(session) = &mut self.session {
            session.uses_longer_timeout = false;
        }
        match time::timeout_at(warrant.deadline, self.execute(command, &warrant)).await {
            Ok(result) => result,
            Err(_) => Err(self.diagnosis.to_device_error(started.elapsed())),
        }
    }

    fn completed_steps(&self) -> u64 {
        self.completed_steps
    }

    async fn close(&mut self, deadline: Instant) {
        if let Some(session) = self.session.take().or(self.unverified_session.take()) {
            // A failure is harmless, because the BMC eventually closes an idle session itself.
            let _ = time::timeout_at(deadline, session.close(&mut self.diagnosis)).await;
        }
    }
}

impl IpmiDriver {
    /// Creates the driver without logging in.
    #[must_use]
    pub fn new(config: IpmiConfig) -> Self {
        Self {
            config,
            session: None,
            unverified_session: None,
            completed_steps: 0,
            pending_command: None,
            recent_reading: RecentReading::empty(),
            login_latency: LoginLatency::default(),
            login_priority: LoginPriority::SaveSessionSlots,
            has_abandoned_session: false,
            diagnosis: IpmiTimeoutDiagnosis::default(),
        }
    }

    async fn execute(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        let recent_reading = self.recent_reading.take();
        match command {
            DeviceCommand::Off => self.set_power(ChassisControl::PowerDown, recent_reading, warrant).await,
            DeviceCommand::On => self.set_power(ChassisControl::PowerUp, recent_reading, warrant).await,
            DeviceCommand::Read => {
                let reading = self.read_power().await?;
                self.recent_reading.set(Some(reading));
                Ok(DeviceResponse::Reading(reading))
            }
            DeviceCommand::VerifyPath => Ok(DeviceResponse::PathVerified(self.verify_path().await?)),
        }
    }

    /// Checks the BMC's identity and the granted privilege, even if the session was verified before. Then
    /// reads the power state.
    async fn verify_path(&mut self) -> Result<VerifiedFencePath, DeviceError> {
        if let Some(session) = &mut self.session {
            match verify_session(session, &self.config.settings, &mut self.diagnosis).await {
                Ok(()) => {}
                // The reading below logs in again, and verifies the new session.
                Err(VerifyError::Lost(lost)) => self.abandon_session(&lost),
                Err(VerifyError::Failed(error)) => {
                    self.abandon_session(&SessionLostError::Gone);
                    return Err(error);
                }
            }
        }
        let reading = self.read_power().await?;
        // `may_fence` is true because the BMC has granted the configured privilege. That privilege is at
        // least "operator", which is enough to switch the power.
        Ok(VerifiedFencePath {
            identity: self.config.settings.identity.digits().clone(),
            may_fence: true,
            reading,
        })
    }

    async fn read_power(&mut self) -> Result<DeviceReading, DeviceError> {
        let response = self.query(|_| GetChassisStatus.into()).await?;
        parse_power_status(response.completion, &response.data)
            .unwrap_or_else(|| Err(self.refusal_error("Get Chassis Status", response.completion)))
    }

    /// Switches the power. `recent_reading` is the result of a reading that immediately preceded this
    /// command.
    async fn set_power(
        &mut self,
        control: ChassisControl,
        recent_reading: Option<DeviceReading>,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even log in for a power command that this host may no longer send.
        warrant.check_before_login()?;
        // An earlier command that has no transmission in flight cannot take effect.
        self.pending_command.take_if(|pending_command| pending_command.transmissions.in_flight == 0);
        if self.pending_command.as_ref().is_some_and(|pending_command| pending_command.control != control) {
            self.wait_out_pending_command().await?;
        }
        if let Some(pending_command) = &mut self.pending_command {
            pending_command.transmissions.remaining = MAX_POWER_COMMAND_TRANSMISSIONS;
        }
        let response = self.send_until_answered(control, warrant).await?;
        // If the command was transmitted only once, the BMC has just answered that transmission, so no copy
        // can arrive late.
        if self
            .pending_command
            .as_ref()
            .is_some_and(|pending_command| pending_command.transmissions.in_flight <= 1)
        {
            self.pending_command = None;
        }
        self.interpret_power_response(control, recent_reading, response.completion).await
    }

    /// Sends a power command, and repeats it if the BMC is busy or the session is lost. Records every
    /// transmission in `self.pending_command`.
    async fn send_until_answered(
        &mut self,
        control: ChassisControl,
        warrant: &Warrant,
    ) -> Result<BmcResponse, DeviceError> {
        let mut busy_retries = 0;
        loop {
            self.ensure_verified_session().await?;
            let Some(session) = &mut self.session else { continue };
            let transmissions = Transmissions {
                in_flight: 0,
                last_sent_at: Instant::now(),
                remaining: MAX_POWER_COMMAND_TRANSMISSIONS,
            };
            let pending_command = self.pending_command.get_or_insert(PendingPowerCommand {
                control,
                transmissions,
                was_session_lost: false,
            });
            let transmissions = &mut pending_command.transmissions;
            match session.send_power_command(control, warrant, transmissions, &mut self.diagnosis).await {
                Ok(response)
                    if BUSY_CODES.contains(&response.completion) && busy_retries < MAX_BUSY_RETRIES =>
                {
                    busy_retries += 1;
                    // The BMC has rejected this transmission, so it can no longer take effect.
                    transmissions.in_flight = transmissions.in_flight.saturating_sub(1);
                    transmissions.remaining = transmissions.remaining.max(1);
                    time::sleep(BUSY_RETRY_DELAY).await;
                }
                Ok(response) => return Ok(response),
                Err(PowerCommandError::Lost(lost)) => self.abandon_session(&lost),
                // Earlier transmissions stay recorded, because they may still take effect.
                Err(PowerCommandError::WarrantExpired) => return Err(DeviceError::Cancelled),
            }
        }
    }

    async fn interpret_power_response(
        &mut self,
        control: ChassisControl,
        recent_reading: Option<DeviceReading>,
        completion: u8,
    ) -> Result<DeviceResponse, DeviceError> {
        match completion {
            OK => Ok(DeviceResponse::Acknowledged),
            // The BMC has accepted an earlier transmission of this command, whose acknowledgement was lost.
            DUPLICATE_REQUEST => Ok(DeviceResponse::Acknowledged),
            // BMCs return these codes if the power is already in the requested state, but also for real
            // failures. Only a reading can tell the two cases apart.
            NOT_IN_PRESENT_STATE | UNSPECIFIED | FIRST_COMMAND_SPECIFIC..=LAST_COMMAND_SPECIFIC => {
                let target_state = match control {
                    ChassisControl::PowerDown => DeviceReading::Off,
                    ChassisControl::PowerUp => DeviceReading::On,
                };
                if recent_reading == Some(target_state) || self.read_power().await? == target_state {
                    return Ok(DeviceResponse::AlreadyInState);
                }
                Err(self.refusal_error("Chassis Control", completion))
            }
            // The BMC has stopped waiting for the chassis, which may still switch. `Refused` would wrongly
            // tell the caller that nothing has happened.
            TIMEOUT => Err(DeviceError::MalformedResponse {
                detail: format!("Chassis Control: {}. {RESTART_BMC_HINT}", CompletionCode(completion)),
            }),
            other => Err(self.refusal_error("Chassis Control", other)),
        }
    }

    /// Waits until the pending command can no longer take effect.
    ///
    /// A BMC processes a session's requests in order. If all transmissions used the current session, the
    /// BMC's confirmation that this session is closed is therefore enough. Otherwise, the driver waits for
    /// [`DATAGRAM_LIFETIME`], and then for a response in a new session.
    async fn wait_out_pending_command(&mut self) -> Result<(), DeviceError> {
        let Some(pending_command) = &mut self.pending_command else { return Ok(()) };
        let used_only_current_session = !pending_command.was_session_lost;
        let datagrams_expire_at = pending_command.transmissions.last_sent_at + DATAGRAM_LIFETIME;
        // Mark the session as lost before closing it. If this future is dropped during `close`, the driver no
        // longer has the session, but the BMC may still execute its requests.
        pending_command.was_session_lost = true;
        if let Some(session) = self.session.take()
            && session.close(&mut self.diagnosis).await.is_ok()
            && used_only_current_session
        {
            self.pending_command = None;
            return Ok(());
        }
        time::sleep_until(datagrams_expire_at).await;
        self.session = None;
        self.read_power().await?;
        self.pending_command = None;
        Ok(())
    }

    /// Sends a read-only request, and returns the completion code and the data of the response. A request
    /// about a sensor goes to the logical unit `lun`.
    pub(crate) async fn query_lun(
        &mut self,
        request: &Message,
        lun: u8,
    ) -> Result<(u8, Vec<u8>), DeviceError> {
        self.ensure_verified_session().await?;
        let Some(session) = &mut self.session else { return Err(DeviceError::Cancelled) };
        session.sensor_lun = lun;
        // A lost session is not reopened here, because another host may need the BMC's session slot for
        // fencing.
        let response = session
            .query(request.clone(), &mut self.diagnosis)
            .await
            .map_err(|_| DeviceError::Unreachable { error: "the BMC has ended the session".to_owned() })?;
        Ok((response.completion, response.data))
    }

    /// Sends a read-only request in a verified session. If the session is lost, repeats the request in a new
    /// one.
    pub(super) async fn query(
        &mut self,
        build_request: impl Fn(&IpmiSession) -> Message,
    ) -> Result<BmcResponse, DeviceError> {
        loop {
            self.ensure_verified_session().await?;
            let Some(session) = &mut self.session else { continue };
            let request = build_request(session);
            match session.query(request, &mut self.diagnosis).await {
                Ok(response) => return Ok(response),
                Err(lost) => self.abandon_session(&lost),
            }
        }
    }

    /// Logs in and verifies the session, unless `self.session` is already set.
    async fn ensure_verified_session(&mut self) -> Result<(), DeviceError> {
        while self.session.is_none() {
            let session = match &mut self.unverified_session {
                Some(session) => session,
                empty_slot => {
                    let session = login::login(
                        &self.config,
                        self.login_priority,
                        &mut self.login_latency,
                        &mut self.diagnosis,
                    )
                    .await?;
                    self.completed_steps += 1;
                    empty_slot.insert(session)
                }
            };
            session.uses_longer_timeout = self.has_abandoned_session;
            let result = verify_session(session, &self.config.settings, &mut self.diagnosis).await;
            let session = self.unverified_session.take();
            match result {
                Ok(()) => {
                    self.session = session;
                    self.completed_steps += 1;
                }
                Err(VerifyError::Lost(lost)) => self.abandon_session(&lost),
                Err(VerifyError::Failed(error)) => return Err(error),
            }
        }
        Ok(())
    }

    fn abandon_session(&mut self, reason: &SessionLostError) {
        match reason {
            SessionLostError::Gone => {
                tracing::debug!(bmc = %self.config.settings.address, "the IPMI session was lost. Logging in again");
                self.has_abandoned_session = true;
            }
            SessionLostError::Unreachable(error) => self.diagnosis.note_unreachable(error),
        }
        self.session = None;
        if let Some(pending_command) = &mut self.pending_command {
            pending_command.was_session_lost = true;
        }
    }

    fn refusal_error(&self, command: &str, completion: u8) -> DeviceError {
        let code = format!("{command}: {}", CompletionCode(completion));
        match completion {
            INSUFFICIENT_PRIVILEGE => privilege_too_low(&self.config.settings, &code),
            _ => DeviceError::Refused { code: format!("{code}. {RESTART_BMC_HINT}") },
        }
    }
}

/// Interprets the response to Get Chassis Status. Returns `None` if the BMC has rejected the request.
pub(super) fn parse_power_status(completion: u8, data: &[u8]) -> Option<Result<DeviceReading, DeviceError>> {
    match completion {
        OK => {
            Some(GetChassisStatus::parse_success_response(data).map_err(|_| DeviceError::MalformedResponse {
                detail: "Get Chassis Status: the BMC's answer is too short".into(),
            }))
        }
        // The BMC works, but cannot determine the power state at the moment.
        NODE_BUSY
        | TIMEOUT
        | OUT_OF_SPACE
        | RESPONSE_UNAVAILABLE
        | SDR_UPDATE_IN_PROGRESS
        | FIRMWARE_UPDATE_IN_PROGRESS
        | INITIALIZING
        | NOT_IN_PRESENT_STATE => Some(Ok(DeviceReading::Unknown)),
        _ => None,
    }
}

/// The reason why a session could not be verified.
enum VerifyError {
    /// The session was lost, so a new login may succeed.
    Lost(SessionLostError),
    /// The BMC did not report the configured identity, or did not grant the privilege.
    Failed(DeviceError),
}

impl From<SessionLostError> for VerifyError {
    fn from(lost: SessionLostError) -> Self {
        Self::Lost(lost)
    }
}

/// SAFE-4: checks that the session's BMC belongs to the host that is to be fenced, and requests the
/// configured privilege.
async fn verify_session(
    session: &mut IpmiSession,
    settings: &Settings,
    diagnosis: &mut IpmiTimeoutDiagnosis,
) -> Result<(), VerifyError> {
    match &settings.identity {
        IpmiIdentity::Guid(guid) => {
            check_guid(session, guid, diagnosis).await?;
            request_privilege(session, settings, diagnosis).await
        }
        // Reading the MAC address needs operator privilege, so the privilege is requested first.
        IpmiIdentity::Mac(mac) => {
            request_privilege(session, settings, diagnosis).await?;
            check_mac(session, mac, diagnosis).await
        }
    }
}

async fn check_mac(
    session: &mut IpmiSession,
    expected: &DeviceIdentity,
    diagnosis: &mut IpmiTimeoutDiagnosis,
) -> Result<(), VerifyError> {
    let response = session.query(mac_address_request(CURRENT_CHANNEL), diagnosis).await?;
    match (response.completion, parse_mac_address(&response.data)) {
        (OK, Some(found)) => expected.check_matches(found).map_err(VerifyError::Failed),
        (completion, _) => {
            let code = format!(
                "the BMC does not report its MAC address (completion code {}). Give the account administrator privilege and write \
                 `privilege = \"administrator\"`, or identify the BMC by `guid`",
                CompletionCode(completion)
            );
            Err(VerifyError::Failed(DeviceError::Refused { code }))
        }
    }
}

async fn check_guid(
    session: &mut IpmiSession,
    expected: &DeviceIdentity,
    diagnosis: &mut IpmiTimeoutDiagnosis,
) -> Result<(), VerifyError> {
    let response = session.query(GetSystemGuid.into(), diagnosis).await?;
    let guid = match response.completion {
        OK => GetSystemGuid::parse_success_response(&response.data).map_err(|_| {
            VerifyError::Failed(DeviceError::MalformedResponse {
                detail: "Get System GUID: the BMC's answer is not 16 bytes long".into(),
            })
        })?,
        // Fall back to the GUID from the login, which the BMC has authenticated with the password (section
        // 13.21). OpenBMC returns `UNSPECIFIED` until it knows the system's UUID.
        INVALID_COMMAND | INSUFFICIENT_PRIVILEGE | UNSPECIFIED => session.login_guid,
        other => {
            let code = format!("Get System GUID: {}. {USE_MAC_HINT}", CompletionCode(other));
            return Err(VerifyError::Failed(DeviceError::Refused { code }));
        }
    };
    let found = DeviceIdentity(hex::encode(guid));
    if found.is_blank() {
        // A blank GUID could belong to any host's BMC. Some BMCs report one for a while after they have
        // started.
        let code = format!(
            "the BMC has no GUID, or has just started and does not report its GUID yet. {USE_MAC_HINT}"
        );
        return Err(VerifyError::Failed(DeviceError::Refused { code }));
    }
    if !found.is_same_uuid(expected) {
        let expected = expected.clone();
        return Err(VerifyError::Failed(DeviceError::WrongIdentity { expected, found }));
    }
    Ok(())
}

async fn request_privilege(
    session: &mut IpmiSession,
    settings: &Settings,
    diagnosis: &mut IpmiTimeoutDiagnosis,
) -> Result<(), VerifyError> {
    let level = settings.privilege.number();
    let response = session.query(SetSessionPrivilege(level).into(), diagnosis).await?;
    let reason = match response.completion {
        OK => match SetSessionPrivilege::parse_success_response(&response.data) {
            Ok(granted) if granted >= level => return Ok(()),
            Ok(granted) => format!("the BMC granted only privilege level {granted}"),
            Err(_) => "the BMC did not report which privilege level it granted".to_owned(),
        },
        PRIVILEGE_NOT_FOR_USER | PRIVILEGE_OVER_LIMIT | INSUFFICIENT_PRIVILEGE => {
            format!("Set Session Privilege Level: {}", CompletionCode(response.completion))
        }
        other => {
            let code = format!("Set Session Privilege Level: {}", CompletionCode(other));
            return Err(VerifyError::Failed(DeviceError::Refused { code }));
        }
    };
    Err(VerifyError::Failed(privilege_too_low(settings, &reason)))
}
