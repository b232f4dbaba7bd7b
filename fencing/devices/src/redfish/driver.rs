//! The device: commands to one system of one Redfish service.
//!
//! Each order directly follows a reading of the system, so that it goes to the system that the configuration names (SAFE-4). That is the
//! reading of the previous command, or else one of its own. An order is sent once; whether one that was not answered took effect, only a later reading tells.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::{self, Instant};

use super::RedfishConfig;
use super::http::{HttpConnection, HttpReply};
use super::resource::{self, ComputerSystem, ResourceCollection, ServiceRoot, link_path};
use super::session::{Authentication, RedfishAuthenticator};
use crate::recent_reading::RecentReading;
use crate::text::sanitize;
use crate::warrant::no_answer;
use crate::{FenceDriver, Warrant};

pub(super) const SERVICE_ROOT: &str = "/redfish/v1/";
/// From an order that came too soon after the one before to the next.
const AGAIN_PAUSE: Duration = Duration::from_secs(1);
/// How long an order is repeated while the service says that it is not ready. The next fence level may be waiting.
const NOT_READY_WAIT: Duration = Duration::from_secs(6);
/// How often, and after which pause, a reading is repeated that the service has answered with an error of its own.
const SERVER_ERROR_RETRIES: u32 = 2;
const SERVER_ERROR_PAUSE: Duration = Duration::from_millis(500);
/// A check of the path may take the time of this many slow readings: the login, the search for the system, and the system itself.
const SLOW_READINGS_PER_CHECK: u32 = 3;
/// A chassis of blades has a few dozen systems at the most.
const SYSTEMS_MAX: usize = 64;
const RESTART_BMC: &str = "If this lasts, restart the BMC";
const UPDATE_BMC: &str = "Update the BMC's firmware, or fence the host with `kind = \"ipmi\"`";

/// Whether the answer to an order may come from a service that has forgotten the session. Some send their login page with the status 200.
fn suggests_stale_session(reply: &HttpReply) -> bool {
    if !reply.status.is_success() {
        return [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&reply.status)
            || reply.status.is_redirection();
    }
    reply.body.trim_ascii_start().starts_with(b"<")
        || resource::error_id(&reply.body).is_some_and(|id| id.ends_with(".NoValidSession"))
}

/// The driver for one system of a Redfish service.
pub struct RedfishDriver {
    config: Arc<RedfishConfig>,
    connection: HttpConnection,
    login: RedfishAuthenticator,
    /// Where the system with the configured UUID was found.
    pub(super) known_system_path: Option<String>,
    recent: RecentReading<ComputerSystem>,
}

impl FenceDriver for RedfishDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        self.login.begin_command();
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }

    /// A service that has once answered `within` this time may be as slow as a fence allows.
    async fn check_path(&mut self, within: Duration) -> Result<DeviceResponse, DeviceError> {
        if self.known_system_path.is_none() {
            let root = time::timeout(within, self.connection.get(SERVICE_ROOT, None)).await;
            root.map_err(|_| no_answer(within))??;
        }
        let deadline = Instant::now() + within + self.config.http.reading_timeout * SLOW_READINGS_PER_CHECK;
        self.run(DeviceCommand::VerifyPath, deadline.into()).await
    }

    async fn close(&mut self, deadline: Instant) {
        drop(time::timeout_at(deadline, self.login.log_out(&mut self.connection)).await);
    }
}

impl RedfishDriver {
    /// A driver that has not connected yet.
    #[must_use]
    pub fn new(config: RedfishConfig) -> Self {
        let config = Arc::new(config);
        let connection = HttpConnection::new(config.settings.address, config.tls.clone(), config.http);
        let login = RedfishAuthenticator::new(Arc::clone(&config));
        Self { config, connection, login, known_system_path: None, recent: RecentReading::empty() }
    }

    async fn carry_out(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Read => {
                let system = self.read_system().await;
                self.recent.set(system.clone().ok());
                Ok(DeviceResponse::Reading(system?.power))
            }
            DeviceCommand::Off => self.order("ForceOff", DeviceReading::Off, warrant).await,
            DeviceCommand::On => self.order("On", DeviceReading::On, warrant).await,
            DeviceCommand::VerifyPath => {
                self.recent.set(None);
                self.login.set_identity_verified(false);
                let ComputerSystem { power, reset_action: reset, .. } = self.read_system().await?;
                // Some services allow only what would change something. Whether the login's role may reset, none has to tell.
                let may_fence =
                    reset.is_some_and(|reset| power == DeviceReading::Off || reset.allows("ForceOff"));
                Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                    identity: self
                        .config
                        .settings
                        .serial
                        .as_ref()
                        .unwrap_or(&self.config.settings.uuid)
                        .clone(),
                    may_fence,
                    reading: power,
                }))
            }
        }
    }

    async fn order(
        &mut self,
        reset_type: &str,
        wanted: DeviceReading,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: not even a login for an order that may not be given any more.
        warrant.check_before_login()?;
        let allows = |system: &ComputerSystem| {
            system.reset_action.as_ref().is_some_and(|reset| reset.allows(reset_type))
        };
        let mut system = match self.just_read().await?.filter(allows) {
            Some(system) => system,
            None => self.read_system().await?,
        };
        let repeats_until = warrant.deadline.min(Instant::now() + NOT_READY_WAIT);
        loop {
            if system.power == wanted && system.reset_action.is_some() && !allows(&system) {
                return Ok(DeviceResponse::AlreadyInState);
            }
            let reply = self.send_reset(&system, reset_type, warrant).await?;
            if suggests_stale_session(&reply) && self.login.retire_session() {
                // SAFE-4: the system shows its identity again in the new session.
                system = self.read_system().await?;
                continue;
            }
            if reply.status.is_success() {
                return Ok(DeviceResponse::Acknowledged);
            }
            if self.is_already_in_state(reply.status, system.power, wanted).await {
                return Ok(DeviceResponse::AlreadyInState);
            }
            // The service has rejected this copy. Some accept no order for a while after the previous one.
            let later = Instant::now() + AGAIN_PAUSE;
            if later < repeats_until && resource::is_transient_error(&reply.body) {
                time::sleep_until(later).await;
                continue;
            }
            if reply.status.is_server_error() || reply.status == StatusCode::REQUEST_TIMEOUT {
                // The service, or something before it, gave up: the order may still take effect.
                let detail = format!("{}. {RESTART_BMC}", self.words(reset_type, &reply));
                return Err(DeviceError::MalformedResponse { detail });
            }
            return Err(self.refused(reset_type, &reply));
        }
    }

    async fn send_reset(
        &mut self,
        system: &ComputerSystem,
        reset_type: &str,
        warrant: &Warrant,
    ) -> Result<HttpReply, DeviceError> {
        let Some(reset) = &system.reset_action else {
            return Err(DeviceError::Refused {
                code: format!(
                    "the Redfish service cannot switch the system on or off, because the system has no action ComputerSystem.Reset. {UPDATE_BMC}"
                ),
            });
        };
        if !reset.allows(reset_type) {
            let allowed = sanitize(&reset.allowed_types.as_deref().unwrap_or_default().join(", "));
            return Err(DeviceError::Refused {
                code: format!(
                    "this system does not support ResetType {reset_type}, only {allowed}. {UPDATE_BMC}"
                ),
            });
        }
        let shown = self.login.authenticate(&mut self.connection).await?;
        let body = Bytes::from(format!("{{\"ResetType\":\"{reset_type}\"}}"));
        // SAFE-2: asked once the connection stands, however long that took.
        let may = || warrant.permit_send();
        self.connection.send_if(may, Method::POST, &reset.target, Some(shown.header()), Some(body)).await
    }

    /// Services reject an order that would change nothing with codes of their own. Only a reading shows whether that was the reason.
    async fn is_already_in_state(
        &mut self,
        status: StatusCode,
        before: DeviceReading,
        wanted: DeviceReading,
    ) -> bool {
        match status {
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT if before == wanted => true,
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => {
                self.read_system().await.is_ok_and(|system| system.power == wanted)
            }
            _ => false,
        }
    }

    /// The system, by the reading of the previous command. The ladder does not wait for a slow one, so it may still be under way.
    async fn just_read(&mut self) -> Result<Option<ComputerSystem>, DeviceError> {
        let late = self.connection.finish_pending_get().await;
        let recent = self.recent.take();
        let (Some((asked, reply)), Some(path)) = (late, self.known_system_path.clone()) else {
            return Ok(recent);
        };
        let is_system =
            reply.status.is_success() && asked.trim_end_matches('/') == path.trim_end_matches('/');
        match ComputerSystem::parse(&reply.body) {
            // Without an action, this may be an error page. A reading of its own finds that out.
            Ok(system) if is_system && system.reset_action.is_some() => {
                self.login.note_answer();
                self.identified(system, path).await.map(Some)
            }
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// The system with the configured identity, as it is now. After a doubtful answer, it is read again in a new session.
    async fn read_system(&mut self) -> Result<ComputerSystem, DeviceError> {
        match self.read_system_once().await {
            Err(failure) if self.is_doubtful(&failure) && self.login.retire_session() => {
                self.read_system_once().await
            }
            result => result,
        }
    }

    /// Whether a session that the service has forgotten could explain this failure.
    fn is_doubtful(&self, failure: &DeviceError) -> bool {
        match failure {
            DeviceError::Refused { .. }
            | DeviceError::MalformedResponse { .. }
            | DeviceError::PrivilegeTooLow { .. } => true,
            DeviceError::Unreachable { .. } => self.connection.was_closed_without_answer(),
            DeviceError::NoAnswer { .. }
            | DeviceError::LoginRefused { .. }
            | DeviceError::WrongIdentity { .. }
            | DeviceError::NoCommonCipher { .. }
            | DeviceError::Cancelled
            | DeviceError::NotReserved { .. }
            | DeviceError::NotSent { .. } => false,
        }
    }

    async fn read_system_once(&mut self) -> Result<ComputerSystem, DeviceError> {
        let (path, system) =
            match self.known_system_path.clone().or_else(|| self.config.settings.system.clone()) {
                Some(path) => {
                    let system = self.system_at(&path).await?;
                    (path, system)
                }
                None => self.find_system().await?,
            };
        self.identified(system, path).await
    }

    /// SAFE-4: the system that was read at `path`, if it has the configured identity.
    async fn identified(
        &mut self,
        mut system: ComputerSystem,
        path: String,
    ) -> Result<ComputerSystem, DeviceError> {
        if let Some(stranger) = self.not_this_one(&system, true).await? {
            self.known_system_path = None;
            return Err(stranger);
        }
        // SAFE-4: an action below another resource could be another system's.
        let own = format!("{}/", path.trim_end_matches('/'));
        system.reset_action = system.reset_action.filter(|reset| reset.target.starts_with(&own));
        self.known_system_path = Some(path);
        Ok(system)
    }

    /// Searches the service for the system with the configured identity. Returns its path and its reading.
    async fn find_system(&mut self) -> Result<(String, ComputerSystem), DeviceError> {
        // Free to read for everybody (DSP0266 section 13.3.1); some services ask for a login all the same.
        let reply = self.get_authenticated(SERVICE_ROOT).await?;
        let ServiceRoot { systems, .. } = self.body("the service root", &reply)?;
        let reply = self.get_authenticated(&link_path("Systems", systems)?).await?;
        let collection: ResourceCollection = self.body("Systems", &reply)?;
        let is_only_one = collection.members.len() == 1;
        let (mut ours, mut trouble) = (Vec::new(), None);
        for member in collection.members.into_iter().take(SYSTEMS_MAX) {
            let path = link_path("Systems", Some(member))?;
            match self.system_at(&path).await {
                Ok(system) => match self.not_this_one(&system, is_only_one).await? {
                    None => ours.push((path, system)),
                    stranger => trouble = stranger,
                },
                // An empty slot of a chassis, or a broken blade: it hides no other one.
                Err(failure @ (DeviceError::Refused { .. } | DeviceError::MalformedResponse { .. })) => {
                    trouble = Some(failure)
                }
                Err(failure) => return Err(failure),
            }
        }
        match (ours.pop(), ours.pop()) {
            (Some(found), None) => Ok(found),
            // SAFE-4: whose power would be cut?
            (Some((one, _)), Some((other, _))) => Err(DeviceError::Refused {
                code: format!(
                    "the systems {other} and {one} both have the configured identity. Write the path of the right system in `system`"
                ),
            }),
            // None of them; the last one stands for all.
            (None, _) => Err(trouble.unwrap_or_else(|| DeviceError::Refused {
                code: "the Redfish service does not list any system. If the BMC has not just started, restart it".to_owned(),
            })),
        }
    }

    /// SAFE-4: why this is another system, or one that does not say who it is. A BMC that has just started may not know that yet.
    /// `is_meant`: the service has no other system, or the configuration names this one.
    async fn not_this_one(
        &mut self,
        system: &ComputerSystem,
        is_meant: bool,
    ) -> Result<Option<DeviceError>, DeviceError> {
        let config = Arc::clone(&self.config);
        let wrong = |expected: &DeviceIdentity, found: &DeviceIdentity| DeviceError::WrongIdentity {
            expected: expected.clone(),
            found: found.clone(),
        };
        let untold = |what: &str, help: String| {
            let code = format!(
                "the Redfish service reports no {what} for the system. If the BMC has not just started, {help}"
            );
            Ok(Some(DeviceError::Refused { code }))
        };
        let (uuid, is_told) =
            (&config.settings.uuid, |uuid: &DeviceIdentity| !uuid.0.is_empty() && !uuid.is_blank());
        match &config.settings.serial {
            Some(_) if system.serial.0.is_empty() => {
                return untold("serial number", "remove `serial` from the device".to_owned());
            }
            Some(serial) => return Ok((*serial != system.serial).then(|| wrong(serial, &system.serial))),
            None if is_told(&system.uuid) => {
                return Ok((!system.uuid.is_same_uuid(uuid)).then(|| wrong(uuid, &system.uuid)));
            }
            None => {}
        }
        // OpenBMC tells only the UUID of its service, which it keeps until a factory reset.
        if is_meant && self.login.is_identity_verified() {
            return Ok(None);
        }
        let reply = self.get_authenticated(SERVICE_ROOT).await?;
        let of_service = resource::normalize_uuid(self.body::<ServiceRoot>("the service root", &reply)?.uuid);
        match () {
            () if is_told(&of_service) && of_service.is_same_uuid(uuid) && is_meant => {
                self.login.set_identity_verified(true);
                Ok(None)
            }
            () if is_told(&of_service) && of_service.is_same_uuid(uuid) => {
                untold("UUID", "write its path in `system`, because the service has several".to_owned())
            }
            () if is_told(&of_service) => untold(
                "UUID",
                format!("write the UUID of the service into the device: uuid = \"{}\"", of_service.0),
            ),
            () if !system.serial.0.is_empty() => untold(
                "UUID",
                format!("write its serial number into the device: serial = \"{}\"", system.serial.0),
            ),
            () => untold("UUID", "use `kind = \"ipmi\"` or a fence agent".to_owned()),
        }
    }

    async fn system_at(&mut self, path: &str) -> Result<ComputerSystem, DeviceError> {
        let reply = self.get_authenticated(path).await?;
        if !reply.status.is_success() {
            // Looked for anew next time: firmware and blades move systems.
            self.known_system_path = None;
            return Err(self.refused(path, &reply));
        }
        ComputerSystem::parse(&reply.body)
            .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })
    }

    pub(crate) async fn find_system_path(&mut self) -> Result<String, DeviceError> {
        if self.known_system_path.is_none() {
            self.read_system().await?;
        }
        Ok(self.known_system_path.clone().unwrap_or_default())
    }

    /// `None`: the service does not have it.
    pub(crate) async fn read_resource(
        &mut self,
        path: &str,
    ) -> Result<Option<serde_json::Value>, DeviceError> {
        // The link to the next page of a collection has a query.
        if !resource::is_safe_local_path(&path.replacen('?', "&", 1)) {
            return Ok(None);
        }
        let reply = self.get_authenticated(path).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        self.body(path, &reply).map(Some)
    }

    /// One resource; logs in first, and anew if the session is no more.
    pub(super) async fn get_authenticated(&mut self, path: &str) -> Result<HttpReply, DeviceError> {
        let mut shown = self.login.authenticate(&mut self.connection).await?;
        let mut reply = self.get_with_retries(path, &shown).await?;
        if reply.status == StatusCode::UNAUTHORIZED && matches!(shown, Authentication::Session(_)) {
            self.login.forget_session();
            shown = self.login.authenticate(&mut self.connection).await?;
            reply = self.get_with_retries(path, &shown).await?;
        }
        if reply.status == StatusCode::UNAUTHORIZED && matches!(shown, Authentication::Basic(_)) {
            self.login.note_basic_refused();
        }
        if reply.status == StatusCode::UNAUTHORIZED && !matches!(shown, Authentication::Basic(_)) {
            // The password was right.
            return Err(DeviceError::PrivilegeTooLow { detail: self.words(path, &reply) });
        }
        Ok(reply)
    }

    async fn get_with_retries(
        &mut self,
        path: &str,
        shown: &Authentication,
    ) -> Result<HttpReply, DeviceError> {
        let mut retries = 0;
        loop {
            self.login.note_request();
            let reply = self.connection.get(path, Some(shown.header())).await?;
            self.login.note_answer();
            if !reply.status.is_server_error() || retries == SERVER_ERROR_RETRIES {
                return Ok(reply);
            }
            retries += 1;
            time::sleep(SERVER_ERROR_PAUSE).await;
        }
    }

    fn body<T: serde::de::DeserializeOwned>(&self, what: &str, reply: &HttpReply) -> Result<T, DeviceError> {
        if !reply.status.is_success() {
            return Err(self.refused(what, reply));
        }
        resource::parse_json(what, &reply.body)
            .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })
    }

    /// What a status that is no success means.
    fn refused(&self, what: &str, reply: &HttpReply) -> DeviceError {
        let words = self.words(what, reply);
        if let Some(obstacle) = resource::known_obstacle(&reply.body) {
            return DeviceError::Refused { code: format!("{what}: {obstacle}") };
        }
        let remedy = match reply.status {
            StatusCode::UNAUTHORIZED => return DeviceError::LoginRefused { step: words },
            StatusCode::FORBIDDEN => return DeviceError::PrivilegeTooLow { detail: words },
            StatusCode::NOT_FOUND => {
                "Check that Redfish is enabled in the BMC, and that `address` and `system` are correct"
            }
            status if status.is_server_error() || resource::is_transient_error(&reply.body) => RESTART_BMC,
            _ => "Check that no setting of the BMC, such as a lockdown mode, forbids this request",
        };
        DeviceError::Refused { code: format!("{words}. {remedy}") }
    }

    fn words(&self, what: &str, reply: &HttpReply) -> String {
        match resource::error_message(&reply.body) {
            Some(words) => format!("{what}: {} ({words})", reply.status),
            None => format!("{what}: {}", reply.status),
        }
    }
}
