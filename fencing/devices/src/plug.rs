//! The fence driver for Shelly and Tasmota smart plugs, which are switched over HTTP.
//!
//! Every command first compares the plug's MAC address with the configured one, so that a reassigned IP
//! address cannot cause the wrong host to lose power (SAFE-4).
//!
//! The driver uses these APIs:
//! - Shelly (<https://shelly-api-docs.shelly.cloud/gen2/>): `Switch.Set` and `Switch.GetStatus`, with digest
//!   authentication.
//! - First-generation Shelly (<https://shelly-api-docs.shelly.cloud/gen1/>): `/shelly` and `/relay`, with
//!   basic authentication.
//! - Tasmota (<https://tasmota.github.io/docs/Commands/>): `Power` and `Status 5`, with the password in the
//!   URL.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use palisade_config::PlugModel;
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use ring::digest;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::access::{DeviceSettings, DriverContext};
use crate::redfish::http::{AuthHeader, HttpConnection, HttpOptions, HttpReply};
use crate::scsi::FenceSender;
use crate::text::sanitize;
use crate::{FenceDriver, Secret, Warrant};

/// The fixed user name on all supported models.
const USER: &str = "admin";

/// The settings of one outlet, with the plug's password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlugConfig {
    settings: palisade_config::Plug,
    password: Option<Secret>,
}

impl DeviceSettings for palisade_config::Plug {
    type Config = PlugConfig;
    type Driver = PlugDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<PlugConfig, String> {
        let password = self.password.as_ref().map(context.load_secret).transpose()?;
        Ok(PlugConfig { settings: self.clone(), password })
    }

    fn open_driver(config: PlugConfig, _: Option<FenceSender>) -> PlugDriver {
        // With `SetOption128 0`, Tasmota answers a request only if its `Referer` header points to the plug
        // itself. This is meant to prevent cross-site requests.
        let options = HttpOptions {
            sends_referer: config.settings.model == PlugModel::Tasmota,
            ..HttpOptions::default()
        };
        PlugDriver { http: HttpConnection::new(config.settings.address, None, options), config }
    }
}

/// The driver for one outlet of a plug.
pub struct PlugDriver {
    config: PlugConfig,
    http: HttpConnection,
}

#[derive(Clone, Copy)]
enum RequestKind<'a> {
    /// A read-only request.
    Query,
    /// A request that switches the outlet. SAFE-2: such a request is sent only while the warrant, which is
    /// the time-limited permission to fence, is valid.
    Switch(&'a Warrant),
}

impl FenceDriver for PlugDriver {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.execute(command, &warrant)).await
    }
}

impl PlugDriver {
    async fn execute(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        self.verify_identity().await?;
        let reading = self.read_outlet().await?;
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reading)),
            DeviceCommand::VerifyPath => Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                identity: self.config.settings.mac.clone(),
                may_fence: true,
                reading,
            })),
            DeviceCommand::Off if reading == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reading == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::Off | DeviceCommand::On => {
                let path = self.config.switch_path(command);
                self.request(&path, RequestKind::Switch(warrant)).await?;
                Ok(DeviceResponse::Acknowledged)
            }
        }
    }

    async fn verify_identity(&mut self) -> Result<(), DeviceError> {
        let (path, json_pointer) = match self.config.settings.model {
            PlugModel::Shelly => ("/rpc/Shelly.GetDeviceInfo".to_owned(), "/mac"),
            PlugModel::ShellyGen1 => ("/shelly".to_owned(), "/mac"),
            PlugModel::Tasmota => (self.config.tasmota_command_path("Status%205"), "/StatusNET/Mac"),
        };
        let response = self.request(&path, RequestKind::Query).await?;
        let reported_mac = response.pointer(json_pointer).and_then(Value::as_str).ok_or_else(|| {
            malformed_response("the plug reports no MAC address. Check `address` and `model`")
        })?;
        let identity = DeviceIdentity(sanitize(reported_mac).replace(':', "").to_ascii_lowercase());
        // SAFE-4: a plug with another MAC address may be powering another host.
        self.config.settings.mac.check_matches(identity)
    }

    async fn read_outlet(&mut self) -> Result<DeviceReading, DeviceError> {
        let outlet = self.config.settings.outlet;
        let path = match self.config.settings.model {
            PlugModel::Shelly => format!("/rpc/Switch.GetStatus?id={}", outlet - 1),
            PlugModel::ShellyGen1 => format!("/relay/{}", outlet - 1),
            PlugModel::Tasmota => self.config.tasmota_command_path(&format!("Power{outlet}")),
        };
        let response = self.request(&path, RequestKind::Query).await?;
        let mut tasmota_state = response.get(format!("POWER{outlet}"));
        if tasmota_state.is_none() && outlet == 1 {
            // A Tasmota plug with a single outlet omits the outlet's number.
            tasmota_state = response.get("POWER");
        }
        let shelly_is_on = response.get("output").or_else(|| response.get("ison")).and_then(Value::as_bool);
        match (shelly_is_on, tasmota_state.and_then(Value::as_str)) {
            (Some(true), _) | (_, Some("ON")) => Ok(DeviceReading::On),
            (Some(false), _) | (_, Some("OFF")) => Ok(DeviceReading::Off),
            (None, Some(other)) => Err(malformed_response(&format!(
                "run `StateText1 OFF` and `StateText2 ON` in the plug's console, because it reports its state as `{other}`"
            ))),
            (None, None) => Err(malformed_response(
                "the plug does not report the state of the configured outlet. Correct `outlet`",
            )),
        }
    }

    /// Sends a request, authenticates if the plug demands it, and returns the JSON body of the response.
    async fn request(&mut self, path: &str, kind: RequestKind<'_>) -> Result<Value, DeviceError> {
        let mut reply = self.send(path, kind, None).await?;
        if reply.status == StatusCode::UNAUTHORIZED
            && let Some(authorization) = self.config.authorization_for(&reply, path)
        {
            reply = self.send(path, kind, Some(&authorization)).await?;
        }
        let login_refused = || DeviceError::LoginRefused { step: "the plug".to_owned() };
        match reply.status {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED => return Err(login_refused()),
            status => {
                return Err(DeviceError::Refused {
                    code: format!("{status}. {}", self.config.rejection_hint()),
                });
            }
        }
        let json: Value = serde_json::from_slice(&reply.body)
            .map_err(|_| malformed_response("the answer is not JSON. Check `address` and `model`"))?;
        // Some versions of Tasmota reject a login with the status 200.
        let warning = json.get("WARNING").and_then(Value::as_str);
        if warning.is_some_and(|warning| warning.contains("password")) {
            return Err(login_refused());
        }
        Ok(json)
    }

    async fn send(
        &mut self,
        path: &str,
        kind: RequestKind<'_>,
        authorization: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        if let RequestKind::Switch(warrant) = kind {
            return self.http.send_if(|| warrant.permit_send(), Method::GET, path, authorization, None).await;
        }
        let reply = self.http.get(path, authorization).await;
        // Tasmota closes the connection without a response if its HTTP API is disabled.
        let is_tasmota = self.config.settings.model == PlugModel::Tasmota;
        if reply.is_err() && is_tasmota && self.http.was_closed_without_answer() {
            let hint = self.config.rejection_hint();
            let code = format!("the plug closed the connection without an answer. {hint}");
            return Err(DeviceError::Refused { code });
        }
        reply
    }
}

impl PlugConfig {
    /// Tells the operator what to change when the plug rejects a request.
    fn rejection_hint(&self) -> &'static str {
        match self.settings.model {
            PlugModel::Shelly => {
                "If the plug is a first-generation Shelly, set `model = \"shelly_gen1\"`. Otherwise, check `model` and `outlet`"
            }
            PlugModel::ShellyGen1 => "Check `model` and `outlet`, and that the Shelly is in relay mode",
            PlugModel::Tasmota => {
                "Check `model`, and enable the plug's HTTP API: run `SetOption128 1` in its console"
            }
        }
    }

    /// Returns the request path for `command`, which is either `On` or `Off`.
    fn switch_path(&self, command: DeviceCommand) -> String {
        let on = command == DeviceCommand::On;
        match self.settings.model {
            PlugModel::Shelly => format!("/rpc/Switch.Set?id={}&on={on}", self.settings.outlet - 1),
            PlugModel::ShellyGen1 => {
                format!("/relay/{}?turn={}", self.settings.outlet - 1, if on { "on" } else { "off" })
            }
            PlugModel::Tasmota => self.tasmota_command_path(&format!(
                "Power{}%20{}",
                self.settings.outlet,
                if on { "On" } else { "Off" }
            )),
        }
    }

    fn tasmota_command_path(&self, command: &str) -> String {
        let mut path = "/cm?".to_owned();
        if let Some(password) = &self.password {
            let _ = write!(path, "user={USER}&password=");
            for byte in password.expose() {
                let _ = write!(path, "%{byte:02X}");
            }
            path.push('&');
        }
        path + "cmnd=" + command
    }

    /// Builds the header for basic authentication (RFC 7617). This sends the password unencrypted, but a
    /// first-generation Shelly supports nothing else.
    fn basic_authorization(&self) -> Option<AuthHeader> {
        let credentials = Zeroizing::new([USER.as_bytes(), b":", self.password.as_ref()?.expose()].concat());
        let encoded = Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(&*credentials)));
        let mut value = HeaderValue::from_str(&encoded).ok()?;
        value.set_sensitive(true);
        Some((AUTHORIZATION, value))
    }

    /// Builds the `Authorization` header with which to repeat a request that `reply` has rejected. Returns
    /// `None` if no password is configured or the challenge is not understood.
    fn authorization_for(&self, reply: &HttpReply, path: &str) -> Option<AuthHeader> {
        if self.settings.model == PlugModel::ShellyGen1 {
            return self.basic_authorization();
        }
        self.digest_authorization(reply, path)
    }

    /// Builds the header for digest authentication with SHA-256 (RFC 7616, section 3.4).
    fn digest_authorization(&self, reply: &HttpReply, path: &str) -> Option<AuthHeader> {
        let challenge = reply.headers.get(WWW_AUTHENTICATE)?.to_str().ok()?.strip_prefix("Digest ")?;
        let parameter = |name: &str| {
            let mut parameters = challenge.split(',').filter_map(|pair| pair.trim().split_once('='));
            parameters.find(|(key, _)| *key == name).map(|(_, value)| value.trim_matches('"'))
        };
        let realm = parameter("realm")?;
        let nonce = parameter("nonce")?;
        let mut random = [0; 8];
        SystemRandom::new().fill(&mut random).ok()?;
        let cnonce = hex::encode(random);
        let password = self.password.as_ref()?.expose();
        let credentials = Zeroizing::new([USER.as_bytes(), b":", realm.as_bytes(), b":", password].concat());
        let credentials_hash = sha256_hex(&credentials);
        let request_hash = sha256_hex(format!("GET:{path}").as_bytes());
        let response = sha256_hex(
            format!("{credentials_hash}:{nonce}:00000001:{cnonce}:auth:{request_hash}").as_bytes(),
        );
        let value = format!(
            "Digest username=\"{USER}\", realm=\"{realm}\", nonce=\"{nonce}\", uri=\"{path}\", algorithm=SHA-256, qop=auth, \
             nc=00000001, cnonce=\"{cnonce}\", response=\"{response}\""
        );
        Some((AUTHORIZATION, HeaderValue::from_str(&value).ok()?))
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn malformed_response(detail: &str) -> DeviceError {
    DeviceError::MalformedResponse { detail: format!("plug: {}", sanitize(detail)) }
}
