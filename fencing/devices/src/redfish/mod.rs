//! Redfish (DSP0266 1.20, schema ComputerSystem of DSP8010): powers a host off through its BMC's web service.
//!
//! Decides nothing: it reads the one ComputerSystem whose UUID is the configured one, orders it `ForceOff` or `On`, and hands
//! back the service's own words. It never restarts a system, and never sends an order to a system with another UUID. An accepted
//! order is no success: many services answer at once and switch seconds later.
//!
//! From the bottom: `resource` reads what the service says (pure), `tls` knows the service, `http` carries one request at a time,
//! `session` logs in, `driver` is the device. `certificate` is for the first set-up, before a service is known.

mod certificate;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
pub(crate) mod http;
mod resource;
mod session;
mod survey;
mod tls;
mod tls_failure;

use std::io;
use std::path::Path;
use std::time::Duration;

use palisade_config::{DeviceKind, Redfish as Settings, SecretRef};

pub use certificate::ServerCertificate;
pub use driver::RedfishDriver;
pub use survey::RedfishAnswers;

use crate::Secret;
use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use http::HttpOptions;
use tls::TlsConfig;

/// The settings of one Redfish service, with the password and the certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedfishConfig {
    settings: Settings,
    tls: Option<TlsConfig>,
    password: Secret,
    http: HttpOptions,
}

impl RedfishConfig {
    /// `read` reads the file with the certificates, and `load` the password.
    ///
    /// # Errors
    /// The certificates or the password cannot be used. The text says why.
    pub fn new(
        settings: Settings,
        read: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
        load: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let tls = settings.tls.as_ref().map(|tls| {
            let pem = read(&tls.ca).map_err(|error| error.to_string());
            pem.and_then(|pem| TlsConfig::new(&pem, &tls.server_name))
                .map_err(|error| format!("ca {}: {error}", tls.ca.display()))
        });
        let tls = tls.transpose()?;
        let password = load(&settings.password)?;
        if password.is_empty() || core::str::from_utf8(password.expose()).is_err() {
            return Err("the password is empty or not UTF-8".to_owned());
        }
        Ok(Self { settings, tls, password, http: HttpOptions::default() })
    }

    /// For a reader of sensors, which never has two requests under way and so leaves the service to a fence.
    pub(crate) fn for_sensors(self) -> Self {
        Self { http: HttpOptions { repeats_overdue_readings: false, ..HttpOptions::default() }, ..self }
    }
}

impl DeviceSettings for Settings {
    type Config = RedfishConfig;
    type Driver = RedfishDriver;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<RedfishConfig, String> {
        let mut config = RedfishConfig::new(self.clone(), around.read_file, around.load_secret)?;
        for device in around.cluster.devices_of(around.fenced_host) {
            if matches!(&device.kind, DeviceKind::Redfish(settings) if settings == self) {
                config.http.connect_timeout = Duration::from_millis(device.answer_timeout.0);
                config.http.reading_timeout = Duration::from_millis(device.slow_reading_timeout.0);
            }
        }
        Ok(config)
    }

    fn open_driver(config: RedfishConfig, _: Option<FenceSender>) -> RedfishDriver {
        RedfishDriver::new(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configured::configured;

    fn config(password: &[u8]) -> Result<RedfishConfig, String> {
        let settings = "address = \"127.0.0.1:443\"\nuser = \"admin\"\npassword = { file = \"/p\" }\ninsecure_http = true";
        let DeviceKind::Redfish(settings) = configured("redfish", settings) else { unreachable!() };
        RedfishConfig::new(settings, &|path| std::fs::read(path), &|_| Ok(Secret::new(password.to_vec())))
    }

    #[test]
    fn a_password_is_one_that_json_can_carry() {
        assert!(config(b"secret").is_ok());
        for password in [&b""[..], b"\xff"] {
            assert_eq!(config(password), Err("the password is empty or not UTF-8".to_owned()));
        }
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        let shown = format!("{:?}", config(b"hunter2").unwrap());
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}
