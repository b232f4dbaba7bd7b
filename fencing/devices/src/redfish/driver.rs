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
use crate::{FenceDriver, Warrant};

pub(super) const SERVICE_ROOT: &str = "/redfish/v1/";
/// From an order that came too soon after the one before to the next.
const AGAIN_PAUSE: Duration = Duration::from_secs(1);
/// A chassis of blades has a few dozen systems at the most.
const SYSTEMS_MAX: usize = 64;

/// The driver for one system of a Redfish service.
pub struct RedfishDriver {
    config: Arc<RedfishConfig>,
    connection: HttpConnection,
    login: RedfishAuthenticator,
    /// Where the system with the configured UUID was found.
    pub(super) known_system_path: Option<String>,
    recent: RecentReading<ComputerSystem>,
    answers: u64,
}

impl FenceDriver for RedfishDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }

    fn completed_steps(&self) -> u64 {
        self.answers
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
        let connection = HttpConnection::new(config.settings.address, config.tls.clone());
        let login = RedfishAuthenticator::new(Arc::clone(&config));
        Self {
            config,
            connection,
            login,
            known_system_path: None,
            recent: RecentReading::empty(),
            answers: 0,
        }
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
        let system = match self.just_read().await?.filter(allows) {
            Some(system) => system,
            None => self.read_system().await?,
        };
        let Some(reset) = system.reset_action else {
            return Err(DeviceError::Refused {
                code: "the Redfish service cannot switch the system on or off, because the system has no action ComputerSystem.Reset".to_owned(),
            });
        };
        if !reset.allows(reset_type) {
            if system.power == wanted {
                return Ok(DeviceResponse::AlreadyInState);
            }
            let allowed = sanitize(&reset.allowed_types.unwrap_or_default().join(", "));
            return Err(DeviceError::Refused {
                code: format!("this system does not support ResetType {reset_type}, only {allowed}"),
            });
        }
        let shown = self.login.authenticate(&mut self.connection).await?;
        let body = Bytes::from(format!("{{\"ResetType\":\"{reset_type}\"}}"));
        // SAFE-2: asked once the connection stands, however long that took.
        let may = || warrant.permit_send();
        let reply = loop {
            let authority = Some(shown.header());
            let sent =
                self.connection.send_if(may, Method::POST, &reset.target, authority, Some(body.clone()));
            let reply = sent.await?;
            // It has refused this copy. Some take no order for a while after the one before.
            let later = Instant::now() + AGAIN_PAUSE;
            if later >= warrant.deadline
                || !resource::is_transient_error(&reply.body)
                || reply.status.is_success()
            {
                break reply;
            }
            time::sleep_until(later).await;
        };
        if reply.status.is_success() {
            return Ok(DeviceResponse::Acknowledged);
        }
        // Services refuse an order for what is so already with codes of their own; whether that was the reason, only a reading says.
        let already = match reply.status {
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT if system.power == wanted => true,
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => {
                self.read_system().await.is_ok_and(|system| system.power == wanted)
            }
            _ => false,
        };
        if already {
            return Ok(DeviceResponse::AlreadyInState);
        }
        if reply.status.is_server_error() || reply.status == StatusCode::REQUEST_TIMEOUT {
            // The service, or something before it, gave up: the order may still take effect.
            return Err(DeviceError::MalformedResponse { detail: self.words(reset_type, &reply) });
        }
        Err(self.refused(reset_type, &reply))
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
            Ok(system) if is_system => self.identified(system, path).await.map(Some),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// The system, as it is now; it is the one with the configured UUID.
    async fn read_system(&mut self) -> Result<ComputerSystem, DeviceError> {
        let path = match &self.known_system_path {
            Some(path) => path.clone(),
            None => self.find_system().await?,
        };
        let system = self.system_at(&path).await?;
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

    async fn find_system(&mut self) -> Result<String, DeviceError> {
        if let Some(path) = &self.config.settings.system {
            return Ok(path.clone());
        }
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
                    None => ours.push(path),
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
            (Some(path), None) => Ok(path),
            // SAFE-4: whose power would be cut?
            (Some(one), Some(other)) => Err(DeviceError::Refused {
                code: format!(
                    "the systems {other} and {one} both have the configured identity. Write the path of the right system in `system`"
                ),
            }),
            // None of them; the last one stands for all.
            (None, _) => Err(trouble.unwrap_or_else(|| DeviceError::Refused {
                code: "the Redfish service does not list any system".to_owned(),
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
        let mut reply = self.connection.get(path, Some(shown.header())).await?;
        if reply.status == StatusCode::UNAUTHORIZED && matches!(shown, Authentication::Session(_)) {
            self.login.forget_session();
            shown = self.login.authenticate(&mut self.connection).await?;
            reply = self.connection.get(path, Some(shown.header())).await?;
        }
        if reply.status == StatusCode::UNAUTHORIZED && matches!(shown, Authentication::Basic(_)) {
            self.login.note_basic_refused();
        }
        if reply.status == StatusCode::UNAUTHORIZED && !matches!(shown, Authentication::Basic(_)) {
            // The password was right.
            return Err(DeviceError::PrivilegeTooLow { detail: self.words(path, &reply) });
        }
        self.answers += 1;
        Ok(reply)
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
        match reply.status {
            StatusCode::UNAUTHORIZED => DeviceError::LoginRefused { step: words },
            StatusCode::FORBIDDEN => DeviceError::PrivilegeTooLow { detail: words },
            _ => DeviceError::Refused { code: words },
        }
    }

    fn words(&self, what: &str, reply: &HttpReply) -> String {
        match resource::error_message(&reply.body) {
            Some(words) => format!("{what}: {} ({words})", reply.status),
            None => format!("{what}: {}", reply.status),
        }
    }
}
