//! Powers a host off and on through Redfish, the REST API of its baseboard management controller (BMC). See
//! DMTF's DSP0266 1.20 for the protocol, and DSP8010 for the schemas.
//!
//! The driver finds the `ComputerSystem` resource with the configured UUID or serial number, and sends it the
//! reset type `ForceOff` or `On`. The driver never restarts a system, and never powers a system with a
//! different identity off or on. An accepted request does not mean that the power is off, because many BMCs
//! respond immediately and switch seconds later.
//!
//! The submodules, from the lowest layer up:
//! - `resource` parses the JSON resources.
//! - `tls` authenticates the BMC, and `http` sends the requests.
//! - `session` logs in.
//! - `driver` implements the fence commands.
//!
//! `certificate` fetches the certificate of an unknown BMC during the initial setup.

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
    /// Loads the trusted certificates and the password.
    ///
    /// # Errors
    /// Fails if the certificates or the password cannot be read, or are not valid.
    pub fn new(
        settings: Settings,
        read_file: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
        load_secret: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let tls = match &settings.tls {
            Some(tls) => {
                let with_path = |error: String| format!("ca {}: {error}", tls.ca.display());
                let pem = read_file(&tls.ca).map_err(|error| with_path(error.to_string()))?;
                Some(TlsConfig::new(&pem, &tls.server_name).map_err(with_path)?)
            }
            None => None,
        };
        let password = load_secret(&settings.password)?;
        if password.is_empty() || core::str::from_utf8(password.expose()).is_err() {
            return Err("the password is empty or not UTF-8".to_owned());
        }
        Ok(Self { settings, tls, password, http: HttpOptions::default() })
    }

    /// Adapts the configuration for reading sensors. Such a client never opens a second connection, so that
    /// it does not take up connections that fencing may need.
    pub(crate) fn for_sensors(self) -> Self {
        Self { http: HttpOptions { repeats_overdue_readings: false, ..HttpOptions::default() }, ..self }
    }
}

impl DeviceSettings for Settings {
    type Config = RedfishConfig;
    type Driver = RedfishDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<RedfishConfig, String> {
        let mut config = RedfishConfig::new(self.clone(), context.read_file, context.load_secret)?;
        // The timeouts are stored in the generic device entry and not in the Redfish settings, so look up the
        // entry to which these settings belong.
        for device in context.cluster.devices_of(context.fenced_host) {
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
    fn a_password_must_be_non_empty_utf8() {
        assert!(config(b"secret").is_ok());
        for password in [&b""[..], b"\xff"] {
            assert_eq!(config(password), Err("the password is empty or not UTF-8".to_owned()));
        }
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        let printed = format!("{:?}", config(b"hunter2").unwrap());
        assert!(!printed.contains("hunter2"), "{printed}");
    }
}
