//! Powers a host off and on through its baseboard management controller (BMC), using IPMI 2.0 over LAN
//! (RMCP+). Section numbers in this module refer to the IPMI 2.0 specification.
//!
//! The driver sends a power command only after the BMC has reported the configured identity, and reports a
//! host as off only if the BMC has just reported that state. The driver never requests a power cycle or a
//! reset, because the result of those cannot be verified.
//!
//! The submodules, from the lowest layer up:
//! - `crypto`, `rmcp`, `rakp` and `message` encode and decode packets, without any I/O.
//! - `login` and `session` exchange these packets over UDP.
//! - `driver` implements the fence commands.

mod crypto;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod identity;
mod login;
mod message;
mod ping;
mod rakp;
mod rmcp;
mod session;
mod survey;
mod timeout_diagnosis;

use palisade_config::Ipmi as Settings;

pub use driver::IpmiDriver;
pub use identity::{mac_address_request, parse_mac_address};
pub use survey::IpmiAnswers;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use crate::secret::Secret;

/// The settings of one BMC, with its secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpmiConfig {
    settings: Settings,
    password: Secret,
    /// The optional BMC key, which IPMI calls Kg.
    kg: Option<Secret>,
}

impl IpmiConfig {
    /// Combines the settings with their secrets.
    ///
    /// # Errors
    /// Fails if the password or the Kg key is empty, or longer than IPMI allows.
    pub fn new(settings: Settings, password: Secret, kg: Option<Secret>) -> Result<Self, String> {
        let max = Settings::SECRET_MAX;
        if password.is_empty() {
            return Err("the password is empty".to_owned());
        }
        if password.len() > max {
            let len = password.len();
            return Err(format!("the password has {len} bytes, but IPMI 2.0 allows at most {max}"));
        }
        let kg = kg.map(decode_hexadecimal_key);
        if let Some(len) = kg.as_ref().map(Secret::len).filter(|len| !(1..=max).contains(len)) {
            return Err(format!(
                "the Kg key has {len} bytes, but must have 1 to {max}. Write a hexadecimal key as 0x and 40 digits"
            ));
        }
        Ok(Self { settings, password, kg })
    }
}

/// Decodes a Kg key of the form `0x...`, which is how BMCs display the key. A value that is short enough to
/// be a raw key is left unchanged.
fn decode_hexadecimal_key(key: Secret) -> Secret {
    if key.len() <= Settings::SECRET_MAX {
        return key;
    }
    match key.expose().strip_prefix(b"0x").map(hex::decode) {
        Some(Ok(bytes)) => Secret::new(bytes),
        Some(Err(_)) | None => key,
    }
}

impl DeviceSettings for Settings {
    type Config = IpmiConfig;
    type Driver = IpmiDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<IpmiConfig, String> {
        let password = (context.load_secret)(&self.password)?;
        let kg = self.kg.as_ref().map(context.load_secret).transpose()?;
        IpmiConfig::new(self.clone(), password, kg)
    }

    fn open_driver(config: IpmiConfig, _: Option<FenceSender>) -> IpmiDriver {
        IpmiDriver::new(config)
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::DeviceKind;

    use super::*;
    use crate::configured::configured;

    fn config(password: &str, kg: Option<&str>) -> Result<IpmiConfig, String> {
        let settings = "address = \"127.0.0.1:623\"\nuser = \"admin\"\npassword = { file = \"/p\" }\n\
                        guid = \"a123456789abcdefa123456789abcde1\"";
        let DeviceKind::Ipmi(settings) = configured("ipmi", settings) else { unreachable!() };
        IpmiConfig::new(settings, Secret::new(password.into()), kg.map(|kg| Secret::new(kg.into())))
    }

    #[test]
    fn secrets_must_have_a_length_that_ipmi_allows() {
        let error_for = |password: &str, kg: Option<&str>| config(password, kg).unwrap_err();
        assert!(config(&"p".repeat(20), Some(&"k".repeat(20))).is_ok());
        assert_eq!(error_for("", None), "the password is empty");
        assert_eq!(
            error_for(&"p".repeat(21), None),
            "the password has 21 bytes, but IPMI 2.0 allows at most 20"
        );
        assert!(error_for("p", Some("")).starts_with("the Kg key has 0 bytes, but must have 1 to 20"));
        assert!(
            error_for("p", Some(&"k".repeat(21)))
                .starts_with("the Kg key has 21 bytes, but must have 1 to 20")
        );
        assert_eq!(config("p", Some("0x6b")).unwrap().kg.unwrap().expose(), b"0x6b");
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        let printed = format!("{:?}", config("hunter2", Some("kgkgkg")).unwrap());
        assert!(!printed.contains("hunter2") && !printed.contains("kgkgkg"), "{printed}");
    }
}
