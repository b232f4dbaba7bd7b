//! Power sockets that are switched over HTTP: Shelly and Tasmota. Each command asks for the MAC address
//! first (SAFE-4).
//!
//! Shelly: <https://shelly-api-docs.shelly.cloud/gen2/>, `Switch.Set` and `Switch.GetStatus`, Digest with SHA-256 (RFC 7616). Its first
//! generation: <https://shelly-api-docs.shelly.cloud/gen1/>, `/shelly` and `/relay`, with basic authentication. Tasmota:
//! <https://tasmota.github.io/docs/Commands/>, `Power` and `Status 5`.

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

/// The one user that all models have.
const USER: &str = "admin";

/// The settings of one outlet, with the plug's password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlugConfig {
    settings: palisade_config::Plug,
    password: Option<Secret>,
}

impl DeviceSettings for palisade_config::Plug {
    type Config = PlugConfig;
    type Driver = Plug;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<PlugConfig, String> {
        let password = self.password.as_ref().map(around.load_secret).transpose()?;
        Ok(PlugConfig { settings: self.clone(), password })
    }

    fn open_driver(config: PlugConfig, _: Option<FenceSender>) -> Plug {
        // With `SetOption128 0`, Tasmota protects itself from foreign web pages: it answers only requests that name it as their referrer.
        let options = HttpOptions {
            sends_referer: config.settings.model == PlugModel::Tasmota,
            ..HttpOptions::default()
        };
        Plug { http: HttpConnection::new(config.settings.address, None, options), config }
    }
}

/// The driver for one outlet of a plug.
pub struct Plug {
    config: PlugConfig,
    http: HttpConnection,
}

impl FenceDriver for Plug {
    async fn run(&mut self, command: DeviceCommand, warrant: Warrant) -> Result<DeviceResponse, DeviceError> {
        warrant.run_until_deadline(self.carry_out(command, &warrant)).await
    }
}

impl Plug {
    async fn carry_out(
        &mut self,
        command: DeviceCommand,
        warrant: &Warrant,
    ) -> Result<DeviceResponse, DeviceError> {
        self.is_ours().await?;
        let reads = self.read().await?;
        match command {
            DeviceCommand::Read => Ok(DeviceResponse::Reading(reads)),
            DeviceCommand::VerifyPath => Ok(DeviceResponse::PathVerified(VerifiedFencePath {
                identity: self.config.settings.mac.clone(),
                may_fence: true,
                reading: reads,
            })),
            DeviceCommand::Off if reads == DeviceReading::Off => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::On if reads == DeviceReading::On => Ok(DeviceResponse::AlreadyInState),
            DeviceCommand::Off | DeviceCommand::On => {
                let path = self.config.order(command == DeviceCommand::On);
                self.ask(&path, Some(warrant)).await.map(|_| DeviceResponse::Acknowledged)
            }
        }
    }

    async fn is_ours(&mut self) -> Result<(), DeviceError> {
        let (path, place) = match self.config.settings.model {
            PlugModel::Shelly => ("/rpc/Shelly.GetDeviceInfo".to_owned(), "/mac"),
            PlugModel::ShellyGen1 => ("/shelly".to_owned(), "/mac"),
            PlugModel::Tasmota => (self.config.tasmota("Status%205"), "/StatusNET/Mac"),
        };
        let said = self.ask(&path, None).await?;
        let found = said
            .pointer(place)
            .and_then(Value::as_str)
            .ok_or_else(|| garbage("the plug reports no MAC address. Check `address` and `model`"))?;
        // SAFE-4
        self.config
            .settings
            .mac
            .check_matches(DeviceIdentity(sanitize(found).replace(':', "").to_ascii_lowercase()))
    }

    async fn read(&mut self) -> Result<DeviceReading, DeviceError> {
        let outlet = self.config.settings.outlet;
        let path = match self.config.settings.model {
            PlugModel::Shelly => format!("/rpc/Switch.GetStatus?id={}", outlet - 1),
            PlugModel::ShellyGen1 => format!("/relay/{}", outlet - 1),
            PlugModel::Tasmota => self.config.tasmota(&format!("Power{outlet}")),
        };
        let said = self.ask(&path, None).await?;
        // A Tasmota with one outlet leaves out its number.
        let power = said.get(format!("POWER{outlet}")).or_else(|| said.get("POWER").filter(|_| outlet == 1));
        let is_on = said.get("output").or_else(|| said.get("ison")).and_then(Value::as_bool);
        match (is_on, power.and_then(Value::as_str)) {
            (Some(true), _) | (_, Some("ON")) => Ok(DeviceReading::On),
            (Some(false), _) | (_, Some("OFF")) => Ok(DeviceReading::Off),
            (None, Some(other)) => Err(garbage(&format!(
                "run `StateText1 OFF` and `StateText2 ON` in the plug's console, because it reports its state as `{other}`"
            ))),
            (None, None) => {
                Err(garbage("the plug does not report the state of the configured outlet. Correct `outlet`"))
            }
        }
    }

    /// With a warrant it is an order: sent while that holds (SAFE-2).
    async fn ask(&mut self, path: &str, order: Option<&Warrant>) -> Result<Value, DeviceError> {
        let mut reply = self.send(path, order, None).await?;
        if reply.status == StatusCode::UNAUTHORIZED
            && let Some(authority) = self.config.answer_to(&reply, path)
        {
            reply = self.send(path, order, Some(&authority)).await?;
        }
        let login_refused = || DeviceError::LoginRefused { step: "the plug".to_owned() };
        match reply.status {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED => return Err(login_refused()),
            status => {
                return Err(DeviceError::Refused { code: format!("{status}. {}", self.config.remedy()) });
            }
        }
        let answer: Value = serde_json::from_slice(&reply.body)
            .map_err(|_| garbage("the answer is not JSON. Check `address` and `model`"))?;
        // Some versions of Tasmota reject a login with the status 200.
        if answer.get("WARNING").and_then(Value::as_str).is_some_and(|warning| warning.contains("password")) {
            return Err(login_refused());
        }
        Ok(answer)
    }

    async fn send(
        &mut self,
        path: &str,
        order: Option<&Warrant>,
        authority: Option<&AuthHeader>,
    ) -> Result<HttpReply, DeviceError> {
        match order {
            None => match self.http.get(path, authority).await {
                Err(_)
                    if self.config.settings.model == PlugModel::Tasmota
                        && self.http.was_closed_without_answer() =>
                {
                    let code =
                        format!("the plug closed the connection without an answer. {}", self.config.remedy());
                    Err(DeviceError::Refused { code })
                }
                reply => reply,
            },
            Some(warrant) => {
                self.http.send_if(|| warrant.permit_send(), Method::GET, path, authority, None).await
            }
        }
    }
}

impl PlugConfig {
    /// What to change if the plug rejects a request.
    fn remedy(&self) -> &'static str {
        match self.settings.model {
            PlugModel::Shelly => {
                "If the plug is a Shelly of the first generation, write `model = \"shelly_gen1\"`. Otherwise, check `model` and `outlet`"
            }
            PlugModel::ShellyGen1 => "Check `model` and `outlet`, and that the Shelly is in relay mode",
            PlugModel::Tasmota => {
                "Check `model`, and enable the plug's HTTP API: run `SetOption128 1` in its console"
            }
        }
    }

    fn order(&self, on: bool) -> String {
        match self.settings.model {
            PlugModel::Shelly => format!("/rpc/Switch.Set?id={}&on={on}", self.settings.outlet - 1),
            PlugModel::ShellyGen1 => {
                format!("/relay/{}?turn={}", self.settings.outlet - 1, if on { "on" } else { "off" })
            }
            PlugModel::Tasmota => {
                self.tasmota(&format!("Power{}%20{}", self.settings.outlet, if on { "On" } else { "Off" }))
            }
        }
    }

    fn tasmota(&self, command: &str) -> String {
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

    /// User and password in the clear (RFC 7617), which is the only login of the first generation of Shelly.
    fn basic_login(&self) -> Option<AuthHeader> {
        let pair = Zeroizing::new([USER.as_bytes(), b":", self.password.as_ref()?.expose()].concat());
        let encoded = Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(&*pair)));
        let mut value = HeaderValue::from_str(&encoded).ok()?;
        value.set_sensitive(true);
        Some((AUTHORIZATION, value))
    }

    /// To a challenge (RFC 7616, section 3.4).
    fn answer_to(&self, reply: &HttpReply, path: &str) -> Option<AuthHeader> {
        if self.settings.model == PlugModel::ShellyGen1 {
            return self.basic_login();
        }
        let challenge = reply.headers.get(WWW_AUTHENTICATE)?.to_str().ok()?.strip_prefix("Digest ")?;
        let part = |name: &str| {
            let mut parts = challenge.split(',').filter_map(|part| part.trim().split_once('='));
            parts.find(|(key, _)| *key == name).map(|(_, value)| value.trim_matches('"'))
        };
        let (realm, nonce) = (part("realm")?, part("nonce")?);
        let mut random = [0; 8];
        SystemRandom::new().fill(&mut random).ok()?;
        let own = hex::encode(random);
        let login =
            [USER.as_bytes(), b":", realm.as_bytes(), b":", self.password.as_ref()?.expose()].concat();
        let (login, request) = (sha256(&login), sha256(format!("GET:{path}").as_bytes()));
        let response = sha256(format!("{login}:{nonce}:00000001:{own}:auth:{request}").as_bytes());
        let value = format!(
            "Digest username=\"{USER}\", realm=\"{realm}\", nonce=\"{nonce}\", uri=\"{path}\", algorithm=SHA-256, qop=auth, \
             nc=00000001, cnonce=\"{own}\", response=\"{response}\""
        );
        Some((AUTHORIZATION, HeaderValue::from_str(&value).ok()?))
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

fn garbage(what: &str) -> DeviceError {
    DeviceError::MalformedResponse { detail: format!("plug: {}", sanitize(what)) }
}
