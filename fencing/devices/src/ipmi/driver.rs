//! The device: commands over one warm session with the BMC that the configuration names.
//!
//! The session is opened when first needed, stays open, and is opened anew within the same command when the BMC has lost it.
//! A session is used only after its BMC has been asked for its GUID or MAC address **in this session** and has given the configured one (SAFE-4);
//! otherwise nothing is read and nothing ordered.
//!
//! An order whose fate is not certain (no acknowledgement, or more copies than one) stays on the books. The opposite
//! order waits until it is settled: the session that carried it is closed, and the BMC has said so, behind every copy in its queue; or,
//! if that session is lost, a new one answers after [`DATAGRAM_LIFETIME`]. Without this, a late "off" would undo an "on", and a late
//! "on" would undo a proof.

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
    BmcAnswer, ChassisControl, CompletionCode, GetChassisStatus, GetSystemGuid, SetSessionPrivilege,
};
use super::session::{IpmiSession, MAX_TRANSMISSIONS, OrderTransmissions, PowerOrderError, SessionLostError};
use super::timeout_diagnosis::IpmiTimeoutDiagnosis;
use super::{IpmiConfig, Settings};
use crate::recent_reading::RecentReading;
use crate::warrant::DATAGRAM_LIFETIME;
use crate::{FenceDriver, Warrant};

/// How often a BMC that says it is busy is ordered again, and after which pause.
const BUSY_MAX: u32 = 3;
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// Completion codes, IPMI 2.0 section 5.2, table 5-2 (and 22.18 for the two of Set Session Privilege Level).
const OK: u8 = 0x00;
const PRIVILEGE_NOT_FOR_USER: u8 = 0x80;
const PRIVILEGE_OVER_LIMIT: u8 = 0x81;
const NODE_BUSY: u8 = 0xc0;
const INVALID_COMMAND: u8 = 0xc1;
const TIMEOUT: u8 = 0xc3;
const OUT_OF_SPACE: u8 = 0xc4;
const DUPLICATE_REQUEST: u8 = 0xcf;
const INITIALIZING: u8 = 0xd2;
const INSUFFICIENT_PRIVILEGE: u8 = 0xd4;
const NOT_IN_PRESENT_STATE: u8 = 0xd5;
const UNSPECIFIED: u8 = 0xff;
/// With these codes, a BMC rejects a command only for the moment.
const BUSY_CODES: [u8; 3] = [NODE_BUSY, OUT_OF_SPACE, INITIALIZING];
const USE_MAC: &str = "If this lasts, replace the device's `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host";
const RESTART_BMC: &str = "If this lasts, restart the BMC with `ipmitool mc reset cold` on its host";

/// The driver for a BMC by IPMI.
pub struct IpmiDriver {
    config: IpmiConfig,
    /// Present only once its BMC has shown the configured identity and granted the privilege.
    session: Option<IpmiSession>,
    /// One that is not that far yet. A slow BMC may need more than one command's time for all the steps.
    logged_in: Option<IpmiSession>,
    steps: u64,
    unsettled: Option<Unsettled>,
    recent: RecentReading<DeviceReading>,
    pace: LoginLatency,
    /// Depends on the present command.
    spare: LoginPriority,
    /// A session was given up for its silence during this command.
    silent: bool,
    trouble: IpmiTimeoutDiagnosis,
}

/// A power order of which a copy may still take effect.
struct Unsettled {
    control: ChassisControl,
    copies: OrderTransmissions,
    /// A session that carried a copy was lost without the BMC's word that it is closed.
    session_lost: bool,
}

impl FenceDriver for IpmiDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        let started = Instant::now();
        self.trouble = IpmiTimeoutDiagnosis::default();
        self.silent = false;
        self.spare = if command == DeviceCommand::VerifyPath {
            LoginPriority::SaveSessionSlots
        } else {
            LoginPriority::Speed
        };
        if let Some(session) = &mut self.session {
            session.uses_longer_timeout = false;
        }
        match time::timeout_at(warrant.deadline, self.carry_out(command, &warrant)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(self.trouble.to_device_error(started.elapsed())),
        }
    }

    fn completed_steps(&self) -> u64 {
        self.steps
    }

    async fn close(&mut self, deadline: Instant) {
        if let Some(session) = self.session.take().or(self.logged_in.take()) {
            // Best effort: a BMC forgets an idle session by itself.
            let _ = time::timeout_at(deadline, session.close(&mut self.trouble)).await;
        }
    }
}

impl IpmiDriver {
    /// A driver that has not logged in yet.
    #[must_use]
    pub fn new(config: IpmiConfig) -> Self {
        Self {
            config,
            session: None,
            logged_in: None,
            steps: 0,
            unsettled: None,
            recent: RecentReading::empty(),
            pace: LoginLatency::default(),
            spare: LoginPriority::SaveSessionSlots,
            silent: false,
            trouble: IpmiTimeoutDiagnosis::default(),
        }
    }

    async fn carry_out(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        let before = self.recent.take();
        match command {
            DeviceCommand::Off => self.order(ChassisControl::PowerDown, before, warrant).await,
            DeviceCommand::On => self.order(ChassisControl::PowerUp, before, warrant).await,
            DeviceCommand::Read => {
                let power = self.read_power().await?;
                self.recent.set(Some(power));
                Ok(DeviceResponse::Reading(power))
            }
            DeviceCommand::VerifyPath => Ok(DeviceResponse::PathVerified(self.prove().await?)),
        }
    }

    /// Logs in if need be; in a session that was there already, asks for identity and privilege again.
    async fn prove(&mut self) -> Result<VerifiedFencePath, DeviceError> {
        if let Some(session) = &mut self.session {
            let outcome = check_admission(session, &self.config.settings, &mut self.trouble).await;
            self.still_admitted(outcome)?;
        }
        let power = self.read_power().await?;
        // The BMC granted the configured level, and no level that can be configured is below operator.
        Ok(VerifiedFencePath {
            identity: self.config.settings.identity.digits().clone(),
            may_fence: true,
            reading: power,
        })
    }

    async fn read_power(&mut self) -> Result<DeviceReading, DeviceError> {
        let answer = self.query(|_| GetChassisStatus.into()).await?;
        parse_power_status(answer.completion, &answer.data)
            .unwrap_or_else(|| Err(self.refused("Get Chassis Status", answer.completion)))
    }

    /// `before`: the reading that was taken just before.
    async fn order(
        &mut self,
        control: ChassisControl,
        before: Option<DeviceReading>,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a login for an order that may not be given any more.
        warrant.check_before_login()?;
        // An order that ended before its first copy left nothing behind.
        self.unsettled.take_if(|unsettled| unsettled.copies.in_flight == 0);
        if self.unsettled.as_ref().is_some_and(|unsettled| unsettled.control != control) {
            self.settle().await?;
        }
        let mut busy = 0;
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.copies.remaining = MAX_TRANSMISSIONS;
        }
        let answer = loop {
            self.admit().await?;
            let Some(session) = &mut self.session else { continue };
            let copies = OrderTransmissions {
                in_flight: 0,
                last_sent_at: Instant::now(),
                remaining: MAX_TRANSMISSIONS,
            };
            let unsettled = self.unsettled.get_or_insert(Unsettled { control, copies, session_lost: false });
            match session.send_order(control, warrant, &mut unsettled.copies, &mut self.trouble).await {
                Ok(answer) if BUSY_CODES.contains(&answer.completion) && busy < BUSY_MAX => {
                    busy += 1;
                    // This copy was refused: it cannot have an effect any more.
                    unsettled.copies.in_flight = unsettled.copies.in_flight.saturating_sub(1);
                    unsettled.copies.remaining = unsettled.copies.remaining.max(1);
                    time::sleep(BUSY_PAUSE).await;
                }
                Ok(answer) => break answer,
                Err(PowerOrderError::Lost(lost)) => self.lose_session(&lost),
                // What went out before stays on the books.
                Err(PowerOrderError::WarrantExpired) => return Err(DeviceError::Cancelled),
            }
        };
        if self.unsettled.as_ref().is_some_and(|unsettled| unsettled.copies.in_flight <= 1) {
            self.unsettled = None;
        }
        self.order_answered(control, before, answer.completion).await
    }

    async fn order_answered(
        &mut self,
        control: ChassisControl,
        before: Option<DeviceReading>,
        completion: u8,
    ) -> Result<DeviceResponse, DeviceError> {
        match completion {
            OK => Ok(DeviceResponse::Acknowledged),
            // The BMC has taken a copy of this very order before; its acknowledgement was lost.
            DUPLICATE_REQUEST => Ok(DeviceResponse::Acknowledged),
            // BMCs refuse an "off" of a host that is off with D5h, and some with a code of their own. Whether that was the
            // reason, only the BMC's reading can say.
            NOT_IN_PRESENT_STATE | UNSPECIFIED | 0x80..=0xbe => {
                let wanted = match control {
                    ChassisControl::PowerDown => DeviceReading::Off,
                    ChassisControl::PowerUp => DeviceReading::On,
                };
                if before == Some(wanted) {
                    return Ok(DeviceResponse::AlreadyInState);
                }
                match self.read_power().await? {
                    power if power == wanted => Ok(DeviceResponse::AlreadyInState),
                    DeviceReading::On | DeviceReading::Off | DeviceReading::Unknown => {
                        Err(self.refused("Chassis Control", completion))
                    }
                }
            }
            // The BMC has given up waiting for the chassis, which may still switch.
            TIMEOUT => Err(DeviceError::MalformedResponse {
                detail: format!("Chassis Control: {}. {RESTART_BMC}", CompletionCode(completion)),
            }),
            other => Err(self.refused("Chassis Control", other)),
        }
    }

    /// Waits until no copy of an earlier order can take effect any more (see the module's header).
    async fn settle(&mut self) -> Result<(), DeviceError> {
        let Some(unsettled) = &mut self.unsettled else { return Ok(()) };
        let all_in_this_session = !unsettled.session_lost;
        // Said first: if this future is dropped below, the session is gone without the BMC's word.
        unsettled.session_lost = true;
        if let Some(session) = self.session.take()
            && session.close(&mut self.trouble).await.is_ok()
            && all_in_this_session
        {
            self.unsettled = None;
            return Ok(());
        }
        let quiet =
            self.unsettled.as_ref().map(|unsettled| unsettled.copies.last_sent_at + DATAGRAM_LIFETIME);
        if let Some(quiet) = quiet {
            time::sleep_until(quiet).await;
        }
        self.session = None;
        self.read_power().await?;
        self.unsettled = None;
        Ok(())
    }

    /// The completion code and the data of the answer to a question that may be about a sensor of another logical unit.
    pub(crate) async fn query_lun(
        &mut self,
        question: &Message,
        lun: u8,
    ) -> Result<(u8, Vec<u8>), DeviceError> {
        self.admit().await?;
        let Some(session) = &mut self.session else { return Err(DeviceError::Cancelled) };
        session.sensor_lun = lun;
        // A session that is lost is not opened again: a fence may need its place.
        let answer = session
            .query(question.clone(), &mut self.trouble)
            .await
            .map_err(|_| DeviceError::Unreachable { error: "the BMC has ended the session".to_owned() })?;
        Ok((answer.completion, answer.data))
    }

    /// Asks in an admitted session, in a new one if the old one is lost meanwhile.
    pub(super) async fn query(
        &mut self,
        question: impl Fn(&IpmiSession) -> Message,
    ) -> Result<BmcAnswer, DeviceError> {
        loop {
            self.admit().await?;
            let Some(session) = &mut self.session else { continue };
            let question = question(session);
            match session.query(question, &mut self.trouble).await {
                Ok(answer) => return Ok(answer),
                Err(lost) => self.lose_session(&lost),
            }
        }
    }

    /// Leaves an admitted session: logged in, identity shown, privilege granted.
    async fn admit(&mut self) -> Result<(), DeviceError> {
        while self.session.is_none() {
            let session = match &mut self.logged_in {
                Some(session) => session,
                none => {
                    let session = none.insert(
                        login::login(&self.config, self.spare, &mut self.pace, &mut self.trouble).await?,
                    );
                    self.steps += 1;
                    session
                }
            };
            session.uses_longer_timeout = self.silent;
            let outcome = check_admission(session, &self.config.settings, &mut self.trouble).await;
            let session = self.logged_in.take();
            match outcome {
                Ok(()) => (self.session, self.steps) = (session, self.steps + 1),
                Err(NotAdmitted::Lost(lost)) => self.lose_session(&lost),
                Err(NotAdmitted::Failed(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    fn still_admitted(&mut self, outcome: Result<(), NotAdmitted>) -> Result<(), DeviceError> {
        match outcome {
            Ok(()) => Ok(()),
            // The next question logs in, and asks both again.
            Err(NotAdmitted::Lost(lost)) => {
                self.lose_session(&lost);
                Ok(())
            }
            Err(NotAdmitted::Failed(failure)) => {
                self.lose_session(&SessionLostError::Gone);
                Err(failure)
            }
        }
    }

    fn lose_session(&mut self, lost: &SessionLostError) {
        self.note(lost);
        self.silent |= matches!(lost, SessionLostError::Gone);
        self.session = None;
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.session_lost = true;
        }
    }

    fn note(&mut self, lost: &SessionLostError) {
        match lost {
            SessionLostError::Gone => {
                tracing::debug!(bmc = %self.config.settings.address, "the IPMI session was lost. Logging in again")
            }
            SessionLostError::Unreachable(error) => self.trouble.note_unreachable(error),
        }
    }

    fn refused(&self, command: &str, completion: u8) -> DeviceError {
        let code = format!("{command}: {}", CompletionCode(completion));
        match completion {
            INSUFFICIENT_PRIVILEGE => privilege_too_low(&self.config.settings, &code),
            _ => DeviceError::Refused { code: format!("{code}. {RESTART_BMC}") },
        }
    }
}

/// The meaning of an answer to Get Chassis Status. `None`: the BMC has rejected the question.
pub(super) fn parse_power_status(completion: u8, data: &[u8]) -> Option<Result<DeviceReading, DeviceError>> {
    match completion {
        OK => {
            Some(GetChassisStatus::parse_success_response(data).map_err(|_| DeviceError::MalformedResponse {
                detail: "Get Chassis Status: the BMC's answer is too short".into(),
            }))
        }
        // The BMC is there and cannot say: busy, or its reading is not to be had now.
        NODE_BUSY | TIMEOUT | OUT_OF_SPACE | 0xce | 0xd0..=INITIALIZING | NOT_IN_PRESENT_STATE => {
            Some(Ok(DeviceReading::Unknown))
        }
        _ => None,
    }
}

enum NotAdmitted {
    Lost(SessionLostError),
    Failed(DeviceError),
}

impl From<SessionLostError> for NotAdmitted {
    fn from(lost: SessionLostError) -> Self {
        Self::Lost(lost)
    }
}

/// SAFE-4: the BMC of this session is the one bound to the host, and grants the configured privilege.
async fn check_admission(
    session: &mut IpmiSession,
    settings: &Settings,
    trouble: &mut IpmiTimeoutDiagnosis,
) -> Result<(), NotAdmitted> {
    match &settings.identity {
        IpmiIdentity::Guid(guid) => {
            check_guid(session, guid, trouble).await?;
            privilege(session, settings, trouble).await
        }
        // Only an operator may read the MAC address.
        IpmiIdentity::Mac(mac) => {
            privilege(session, settings, trouble).await?;
            check_mac(session, mac, trouble).await
        }
    }
}

async fn check_mac(
    session: &mut IpmiSession,
    expected: &DeviceIdentity,
    trouble: &mut IpmiTimeoutDiagnosis,
) -> Result<(), NotAdmitted> {
    let answer = session.query(mac_address_request(CURRENT_CHANNEL), trouble).await?;
    match (answer.completion, parse_mac_address(&answer.data)) {
        (OK, Some(found)) => expected.check_matches(found).map_err(NotAdmitted::Failed),
        (completion, _) => {
            let code = format!(
                "the BMC does not report its MAC address (completion code {}). Give the account administrator privilege and write \
                 `privilege = \"administrator\"`, or identify the BMC by `guid`",
                CompletionCode(completion)
            );
            Err(NotAdmitted::Failed(DeviceError::Refused { code }))
        }
    }
}

async fn check_guid(
    session: &mut IpmiSession,
    expected: &DeviceIdentity,
    trouble: &mut IpmiTimeoutDiagnosis,
) -> Result<(), NotAdmitted> {
    let answer = session.query(GetSystemGuid.into(), trouble).await?;
    let guid = match answer.completion {
        OK => GetSystemGuid::parse_success_response(&answer.data).map_err(|_| {
            NotAdmitted::Failed(DeviceError::MalformedResponse {
                detail: "Get System GUID: the BMC's answer is not 16 bytes long".into(),
            })
        })?,
        // The login carried the same GUID (section 13.21), under the BMC's proof of the password. OpenBMC says "unspecified error" as
        // long as it knows no UUID.
        INVALID_COMMAND | INSUFFICIENT_PRIVILEGE | UNSPECIFIED => session.login_guid,
        other => {
            let code = format!("Get System GUID: {}. {USE_MAC}", CompletionCode(other));
            return Err(NotAdmitted::Failed(DeviceError::Refused { code }));
        }
    };
    let found = DeviceIdentity(hex::encode(guid));
    if found.is_blank() {
        // It could be any host's BMC, so nothing is ordered. A BMC that has just started tells none for a while.
        let code =
            format!("the BMC has no GUID, or has just started and does not report its GUID yet. {USE_MAC}");
        return Err(NotAdmitted::Failed(DeviceError::Refused { code }));
    }
    if !found.is_same_uuid(expected) {
        let expected = expected.clone();
        return Err(NotAdmitted::Failed(DeviceError::WrongIdentity { expected, found }));
    }
    Ok(())
}

async fn privilege(
    session: &mut IpmiSession,
    settings: &Settings,
    trouble: &mut IpmiTimeoutDiagnosis,
) -> Result<(), NotAdmitted> {
    let level = settings.privilege.number();
    let answer = session.query(SetSessionPrivilege(level).into(), trouble).await?;
    let said = match answer.completion {
        OK => match SetSessionPrivilege::parse_success_response(&answer.data) {
            Ok(granted) if granted >= level => return Ok(()),
            Ok(granted) => format!("the BMC granted only privilege level {granted}"),
            Err(_) => "the BMC did not report which privilege level it granted".to_owned(),
        },
        PRIVILEGE_NOT_FOR_USER | PRIVILEGE_OVER_LIMIT | INSUFFICIENT_PRIVILEGE => {
            format!("Set Session Privilege Level: {}", CompletionCode(answer.completion))
        }
        other => {
            let code = format!("Set Session Privilege Level: {}", CompletionCode(other));
            return Err(NotAdmitted::Failed(DeviceError::Refused { code }));
        }
    };
    Err(NotAdmitted::Failed(privilege_too_low(settings, &said)))
}
