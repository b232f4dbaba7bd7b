//! Implements the fence commands for one `ComputerSystem` of a Redfish service.
//!
//! SAFE-4: every power command is immediately preceded by a *reading*, a GET request for the system, which
//! verifies that the system belongs to the right host. To save a round trip, the driver uses the reading of
//! the previous command if there is one.
//!
//! A power command is repeated only after the service has rejected it. If a command gets no response, only a
//! later reading can show whether it took effect.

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
/// The delay before retrying a power command that the service has rejected because it was not ready.
const NOT_READY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long to keep retrying a power command while the service is not ready. The limit is short, because the
/// caller may have another fence device to try.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(6);
/// How many times a GET request is retried after a server error (5xx).
const SERVER_ERROR_RETRIES: u32 = 2;
const SERVER_ERROR_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of slow requests for which a check of the device allows time: one each for the login, the
/// search for the system, and the reading.
const SLOW_REQUESTS_PER_CHECK: u32 = 3;
/// The maximum number of systems to examine when searching for the host's system. A blade chassis has a few
/// dozen systems at most.
const MAX_SYSTEMS: usize = 64;
const RESTART_BMC_HINT: &str = "If this persists, restart the BMC";
const UPDATE_BMC_HINT: &str = "Update the BMC's firmware, or fence the host with `kind = \"ipmi\"`";

/// Returns whether the response to a power command suggests that the service has forgotten the session. Some
/// services then send their HTML login page with the status 200.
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
    authenticator: RedfishAuthenticator,
    /// The path at which the system with the configured identity was last found.
    pub(super) known_system_path: Option<String>,
    recent_reading: RecentReading<ComputerSystem>,
}

/// How many systems of a service could be the host's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CandidateCount {
    /// The service has only one system, or the system's path is already known.
    One,
    Several,
}

/// The result of comparing a system with the configured identity.
enum IdentityCheck {
    Passed,
    Failed(DeviceError),
}

impl IdentityCheck {
    fn mismatch(expected: &DeviceIdentity, found: &DeviceIdentity) -> Self {
        Self::Failed(DeviceError::WrongIdentity { expected: expected.clone(), found: found.clone() })
    }

    /// Returns the failure for a system that does not report `property`. This can be temporary if the BMC has
    /// just started.
    fn missing(property: &str, hint: &str) -> Self {
        let code = format!(
            "the Redfish service reports no {property} for the system. If the BMC has not just started, {hint}"
        );
        Self::Failed(DeviceError::Refused { code })
    }
}

fn is_usable_uuid(uuid: &DeviceIdentity) -> bool {
    !uuid.0.is_empty() && !uuid.is_blank()
}

impl FenceDriver for RedfishDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        self.authenticator.begin_command();
        warrant.run_until_deadline(self.execute(command, &warrant)).await
    }

    /// Checks that the service is reachable and has the configured system.
    ///
    /// If the system's path is not known yet, the check begins with one request that must be answered within
    /// `timeout`, so that a dead BMC is detected quickly. The rest of the check gets more time, so that a BMC
    /// passes if it is slow but still fast enough for fencing.
    async fn check_path(&mut self, timeout: Duration) -> Result<DeviceResponse, DeviceError> {
        if self.known_system_path.is_none() {
            let root = time::timeout(timeout, self.connection.get(SERVICE_ROOT, None)).await;
            root.map_err(|_| no_answer(timeout))??;
        }
        let deadline = Instant::now() + timeout + self.config.http.reading_timeout * SLOW_REQUESTS_PER_CHECK;
        self.run(DeviceCommand::VerifyPath, deadline.into()).await
    }

    async fn close(&mut self, deadline: Instant) {
        drop(time::timeout_at(deadline, self.authenticator.log_out(&mut self.connection)).await);
    }
}

impl RedfishDriver {
    /// Creates the driver without connecting to the service.
    #[must_use]
    pub fn new(config: RedfishConfig) -> Self {
        let config = Arc::new(config);
        let connection = HttpConnection::new(config.settings.address, config.tls.clone(), config.http);
        let authenticator = RedfishAuthenticator::new(Arc::clone(&config));
        Self {
            config,
            connection,
            authenticator,
            known_system_path: None,
            recent_reading: RecentReading::empty(),
        }
    }

    async fn execute(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        match command {
            DeviceCommand::Read => {
                let system = self.read_system().await;
                self.recent_reading.set(system.clone().ok());
                Ok(DeviceResponse::Reading(system?.power))
            }
            DeviceCommand::Off => self.set_power("ForceOff", DeviceReading::Off, warrant).await,
            DeviceCommand::On => self.set_power("On", DeviceReading::On, warrant).await,
            DeviceCommand::VerifyPath => Ok(DeviceResponse::PathVerified(self.verify_path().await?)),
        }
    }

    /// Verifies the system's identity again, and checks that the system can be powered off. The account's
    /// permission to power it off is not checked, because Redfish offers no way to test that.
    async fn verify_path(&mut self) -> Result<VerifiedFencePath, DeviceError> {
        self.recent_reading.set(None);
        self.authenticator.set_identity_verified(false);
        let ComputerSystem { power, reset_action, .. } = self.read_system().await?;
        // Some services do not list `ForceOff` while the system is off.
        let may_fence =
            reset_action.is_some_and(|reset| power == DeviceReading::Off || reset.allows("ForceOff"));
        let settings = &self.config.settings;
        let identity = settings.serial.as_ref().unwrap_or(&settings.uuid).clone();
        Ok(VerifiedFencePath { identity, may_fence, reading: power })
    }

    /// Sends the reset action `reset_type`, which should bring the system into `target_state`.
    async fn set_power(
        &mut self,
        reset_type: &str,
        target_state: DeviceReading,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        // SAFE-2: do not even log in for a power command that this host may no longer send.
        warrant.check_before_login()?;
        let allows_reset_type = |system: &ComputerSystem| {
            system.reset_action.as_ref().is_some_and(|reset| reset.allows(reset_type))
        };
        let mut system = match self.take_previous_reading().await?.filter(allows_reset_type) {
            Some(system) => system,
            None => self.read_system().await?,
        };
        let retry_until = warrant.deadline.min(Instant::now() + NOT_READY_TIMEOUT);
        loop {
            // Some services offer only the reset types that would change the state.
            if system.power == target_state && system.reset_action.is_some() && !allows_reset_type(&system) {
                return Ok(DeviceResponse::AlreadyInState);
            }
            let reply = self.send_reset(&system, reset_type, warrant).await?;
            if suggests_stale_session(&reply) && self.authenticator.retire_session() {
                // SAFE-4: verify the system's identity again in the new session.
                system = self.read_system().await?;
                continue;
            }
            if reply.status.is_success() {
                return Ok(DeviceResponse::Acknowledged);
            }
            if self.is_already_in_state(reply.status, system.power, target_state).await {
                return Ok(DeviceResponse::AlreadyInState);
            }
            // Some BMCs reject power commands for a while after the previous one.
            let retry_at = Instant::now() + NOT_READY_RETRY_DELAY;
            if retry_at < retry_until && resource::is_transient_error(&reply.body) {
                time::sleep_until(retry_at).await;
                continue;
            }
            if reply.status.is_server_error() || reply.status == StatusCode::REQUEST_TIMEOUT {
                // The service or a proxy has given up, but the command may still take effect. `Refused` would
                // wrongly tell the caller that nothing has happened.
                let detail = format!("{}. {RESTART_BMC_HINT}", describe_reply(reset_type, &reply));
                return Err(DeviceError::MalformedResponse { detail });
            }
            return Err(self.refusal_error(reset_type, &reply));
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
                    "the Redfish service cannot switch the system on or off, because the system has no action ComputerSystem.Reset. {UPDATE_BMC_HINT}"
                ),
            });
        };
        if !reset.allows(reset_type) {
            let allowed = sanitize(&reset.allowed_types.as_deref().unwrap_or_default().join(", "));
            return Err(DeviceError::Refused {
                code: format!(
                    "this system does not support ResetType {reset_type}, only {allowed}. {UPDATE_BMC_HINT}"
                ),
            });
        }
        let authentication = self.authenticator.authenticate(&mut self.connection).await?;
        let body = Bytes::from(format!("{{\"ResetType\":\"{reset_type}\"}}"));
        // SAFE-2: the permission to send is checked after connecting, because connecting can take a long
        // time.
        let is_permitted = || warrant.permit_send();
        self.connection
            .send_if(is_permitted, Method::POST, &reset.target, Some(authentication.header()), Some(body))
            .await
    }

    /// Returns whether a power command was rejected because the system is already in `target_state`. Services
    /// use various status codes for this, so only a reading can confirm it.
    async fn is_already_in_state(
        &mut self,
        status: StatusCode,
        previous_reading: DeviceReading,
        target_state: DeviceReading,
    ) -> bool {
        match status {
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT if previous_reading == target_state => true,
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => {
                self.read_system().await.is_ok_and(|system| system.power == target_state)
            }
            _ => false,
        }
    }

    /// Returns the state of the system that the immediately preceding command has read, if there is one. If
    /// that command timed out and its request is still in progress, waits for the response.
    async fn take_previous_reading(&mut self) -> Result<Option<ComputerSystem>, DeviceError> {
        let pending_reading = self.connection.finish_pending_reading().await;
        let recent_reading = self.recent_reading.take();
        let (Some((requested_path, reply)), Some(path)) = (pending_reading, self.known_system_path.clone())
        else {
            return Ok(recent_reading);
        };
        let is_system_resource =
            reply.status.is_success() && requested_path.trim_end_matches('/') == path.trim_end_matches('/');
        match ComputerSystem::parse(&reply.body) {
            // A body without a reset action may be an error page, so the caller has to read the system again.
            Ok(system) if is_system_resource && system.reset_action.is_some() => {
                self.authenticator.note_answer();
                self.accept_system(system, path).await.map(Some)
            }
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Reads the system with the configured identity. If a failure could be caused by a stale session, tries
    /// once more in a new session.
    async fn read_system(&mut self) -> Result<ComputerSystem, DeviceError> {
        match self.read_system_once().await {
            Err(error)
                if self.may_be_caused_by_stale_session(&error) && self.authenticator.retire_session() =>
            {
                self.read_system_once().await
            }
            result => result,
        }
    }

    fn may_be_caused_by_stale_session(&self, error: &DeviceError) -> bool {
        match error {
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
        let known_path = self.known_system_path.clone().or_else(|| self.config.settings.system.clone());
        let (path, system) = match known_path {
            Some(path) => {
                let system = self.fetch_system(&path).await?;
                (path, system)
            }
            None => self.find_system().await?,
        };
        self.accept_system(system, path).await
    }

    /// SAFE-4: fails unless `system` has the configured identity. On success, remembers `path` for later
    /// commands.
    async fn accept_system(
        &mut self,
        mut system: ComputerSystem,
        path: String,
    ) -> Result<ComputerSystem, DeviceError> {
        if let IdentityCheck::Failed(error) = self.check_identity(&system, CandidateCount::One).await? {
            self.known_system_path = None;
            return Err(error);
        }
        // SAFE-4: ignore a reset action outside the system's own path, because it could switch another
        // system.
        let path_prefix = format!("{}/", path.trim_end_matches('/'));
        system.reset_action = system.reset_action.filter(|reset| reset.target.starts_with(&path_prefix));
        self.known_system_path = Some(path);
        Ok(system)
    }

    /// Searches the service for the system with the configured identity. Returns the system and its path.
    async fn find_system(&mut self) -> Result<(String, ComputerSystem), DeviceError> {
        // The service root should be public (DSP0266 section 13.3.1), but some services require a login for
        // it.
        let reply = self.get_authenticated(SERVICE_ROOT).await?;
        let ServiceRoot { systems, .. } = self.parse_body("the service root", &reply)?;
        let reply = self.get_authenticated(&link_path("Systems", systems)?).await?;
        let collection: ResourceCollection = self.parse_body("Systems", &reply)?;
        let candidate_count =
            if collection.members.len() == 1 { CandidateCount::One } else { CandidateCount::Several };

        let mut matching_systems = Vec::new();
        let mut last_error = None;
        for member in collection.members.into_iter().take(MAX_SYSTEMS) {
            let path = link_path("Systems", Some(member))?;
            match self.fetch_system(&path).await {
                Ok(system) => match self.check_identity(&system, candidate_count).await? {
                    IdentityCheck::Passed => matching_systems.push((path, system)),
                    IdentityCheck::Failed(error) => last_error = Some(error),
                },
                // An empty slot or a broken blade must not prevent the search from finding another system.
                Err(error @ (DeviceError::Refused { .. } | DeviceError::MalformedResponse { .. })) => {
                    last_error = Some(error);
                }
                Err(error) => return Err(error),
            }
        }

        let Some((path, system)) = matching_systems.pop() else {
            return Err(last_error.unwrap_or_else(|| DeviceError::Refused {
                code: "the Redfish service does not list any system. If the BMC has not just started, restart it".to_owned(),
            }));
        };
        // SAFE-4: with two matches, the driver could power off the wrong machine.
        if let Some((other_path, _)) = matching_systems.pop() {
            return Err(DeviceError::Refused {
                code: format!(
                    "the systems {other_path} and {path} both have the configured identity. Write the path of the right system in `system`"
                ),
            });
        }
        Ok((path, system))
    }

    /// SAFE-4: checks that `system` has the configured serial number or, if none is configured, the
    /// configured UUID.
    async fn check_identity(
        &mut self,
        system: &ComputerSystem,
        candidate_count: CandidateCount,
    ) -> Result<IdentityCheck, DeviceError> {
        let settings = &self.config.settings;
        if let Some(serial) = &settings.serial {
            if system.serial.0.is_empty() {
                return Ok(IdentityCheck::missing("serial number", "remove `serial` from the device"));
            }
            if *serial != system.serial {
                return Ok(IdentityCheck::mismatch(serial, &system.serial));
            }
            return Ok(IdentityCheck::Passed);
        }
        if !is_usable_uuid(&system.uuid) {
            return self.check_service_uuid(system, candidate_count).await;
        }
        if !system.uuid.is_same_uuid(&settings.uuid) {
            return Ok(IdentityCheck::mismatch(&settings.uuid, &system.uuid));
        }
        Ok(IdentityCheck::Passed)
    }

    /// Checks the UUID of the service, for a system that has no UUID of its own. The service's UUID
    /// identifies the system only if no other system of the service could be the host's. OpenBMC reports only
    /// the service's UUID, which stays the same until a factory reset.
    async fn check_service_uuid(
        &mut self,
        system: &ComputerSystem,
        candidate_count: CandidateCount,
    ) -> Result<IdentityCheck, DeviceError> {
        if candidate_count == CandidateCount::One && self.authenticator.is_identity_verified() {
            return Ok(IdentityCheck::Passed);
        }
        let reply = self.get_authenticated(SERVICE_ROOT).await?;
        let root: ServiceRoot = self.parse_body("the service root", &reply)?;
        let service_uuid = resource::normalize_uuid(root.uuid);
        let is_configured_service =
            is_usable_uuid(&service_uuid) && service_uuid.is_same_uuid(&self.config.settings.uuid);
        if is_configured_service && candidate_count == CandidateCount::One {
            self.authenticator.set_identity_verified(true);
            return Ok(IdentityCheck::Passed);
        }

        let hint = if is_configured_service {
            "write its path in `system`, because the service has several".to_owned()
        } else if is_usable_uuid(&service_uuid) {
            format!("write the UUID of the service into the device: uuid = \"{}\"", service_uuid.0)
        } else if !system.serial.0.is_empty() {
            format!("write its serial number into the device: serial = \"{}\"", system.serial.0)
        } else {
            "use `kind = \"ipmi\"` or a fence agent".to_owned()
        };
        Ok(IdentityCheck::missing("UUID", &hint))
    }

    async fn fetch_system(&mut self, path: &str) -> Result<ComputerSystem, DeviceError> {
        let reply = self.get_authenticated(path).await?;
        if !reply.status.is_success() {
            // Search again next time, because a firmware update or a moved blade can change the path.
            self.known_system_path = None;
            return Err(self.refusal_error(path, &reply));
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

    /// Fetches any resource of the service. Returns `None` if the resource does not exist, or if `path` is
    /// not a safe local path.
    pub(crate) async fn read_resource(
        &mut self,
        path: &str,
    ) -> Result<Option<serde_json::Value>, DeviceError> {
        // Allow one `?`, because the link to the next page of a collection has a query string.
        if !resource::is_safe_local_path(&path.replacen('?', "&", 1)) {
            return Ok(None);
        }
        let reply = self.get_authenticated(path).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        self.parse_body(path, &reply).map(Some)
    }

    /// Sends a GET request, and logs in first if necessary. If an existing session has expired, logs in again
    /// and repeats the request.
    pub(super) async fn get_authenticated(&mut self, path: &str) -> Result<HttpReply, DeviceError> {
        let mut authentication = self.authenticator.authenticate(&mut self.connection).await?;
        let mut reply = self.get_with_retries(path, &authentication).await?;
        if reply.status == StatusCode::UNAUTHORIZED && matches!(authentication, Authentication::Session(_)) {
            self.authenticator.forget_session();
            authentication = self.authenticator.authenticate(&mut self.connection).await?;
            reply = self.get_with_retries(path, &authentication).await?;
        }
        if reply.status == StatusCode::UNAUTHORIZED && matches!(authentication, Authentication::Basic(_)) {
            self.authenticator.note_basic_auth_refused();
        }
        if reply.status == StatusCode::UNAUTHORIZED && !matches!(authentication, Authentication::Basic(_)) {
            // The login has just succeeded, so the account lacks a permission.
            return Err(DeviceError::PrivilegeTooLow { detail: describe_reply(path, &reply) });
        }
        Ok(reply)
    }

    async fn get_with_retries(
        &mut self,
        path: &str,
        authentication: &Authentication,
    ) -> Result<HttpReply, DeviceError> {
        let mut retries = 0;
        loop {
            self.authenticator.note_request();
            let reply = self.connection.get(path, Some(authentication.header())).await?;
            self.authenticator.note_answer();
            if !reply.status.is_server_error() || retries == SERVER_ERROR_RETRIES {
                return Ok(reply);
            }
            retries += 1;
            time::sleep(SERVER_ERROR_RETRY_DELAY).await;
        }
    }

    /// Parses the JSON body of a successful response. `subject` names the resource in error messages.
    fn parse_body<T: serde::de::DeserializeOwned>(
        &self,
        subject: &str,
        reply: &HttpReply,
    ) -> Result<T, DeviceError> {
        if !reply.status.is_success() {
            return Err(self.refusal_error(subject, reply));
        }
        resource::parse_json(subject, &reply.body)
            .map_err(|detail| DeviceError::MalformedResponse { detail: sanitize(&detail) })
    }

    /// Converts an unsuccessful response to an error with a hint for the operator.
    fn refusal_error(&self, subject: &str, reply: &HttpReply) -> DeviceError {
        let description = describe_reply(subject, reply);
        if let Some(obstacle) = resource::known_obstacle(&reply.body) {
            return DeviceError::Refused { code: format!("{subject}: {obstacle}") };
        }
        let hint = match reply.status {
            StatusCode::UNAUTHORIZED => return DeviceError::LoginRefused { step: description },
            StatusCode::FORBIDDEN => return DeviceError::PrivilegeTooLow { detail: description },
            StatusCode::NOT_FOUND => {
                "Check that Redfish is enabled in the BMC, and that `address` and `system` are correct"
            }
            status if status.is_server_error() || resource::is_transient_error(&reply.body) => {
                RESTART_BMC_HINT
            }
            _ => "Check that no setting of the BMC, such as a lockdown mode, forbids this request",
        };
        DeviceError::Refused { code: format!("{description}. {hint}") }
    }
}

/// Describes a response by its status and, if there is one, the service's error message.
fn describe_reply(subject: &str, reply: &HttpReply) -> String {
    match resource::error_message(&reply.body) {
        Some(message) => format!("{subject}: {} ({message})", reply.status),
        None => format!("{subject}: {}", reply.status),
    }
}
