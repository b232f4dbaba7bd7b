//! IPMI over LAN (RMCP+, IPMI 2.0 section 13): powers a host off through its BMC over a warm, authenticated session.
//!
//! Decides nothing: it carries one command to the BMC that has the configured identity, and hands back the BMC's own words.
//! It never sends a cycle or a reset, never says that a host is off unless the BMC read so after being asked, and
//! never sends any power order to a BMC with another identity.
//!
//! From the bottom: `rmcp` frames and seals datagrams, `rakp` builds and checks the login's messages, `message` the
//! commands inside a session; these three are pure. `login` and `session` run them over UDP, `driver` is the device.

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
    kg: Option<Secret>,
}

impl IpmiConfig {
    /// Checks the lengths of the secrets.
    ///
    /// # Errors
    /// A BMC cannot have such a secret. The text says which secret, and why.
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

/// BMCs show their Kg key in hexadecimal. A text that is short enough to be a key itself stays as it is.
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

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<IpmiConfig, String> {
        let password = (around.load_secret)(&self.password)?;
        let kg = self.kg.as_ref().map(around.load_secret).transpose()?;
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
    fn a_secret_is_as_long_as_a_bmc_can_have_it() {
        let fails = |password: &str, kg: Option<&str>| config(password, kg).unwrap_err();
        assert!(config(&"p".repeat(20), Some(&"k".repeat(20))).is_ok());
        assert_eq!(fails("", None), "the password is empty");
        assert_eq!(fails(&"p".repeat(21), None), "the password has 21 bytes, but IPMI 2.0 allows at most 20");
        assert!(fails("p", Some("")).starts_with("the Kg key has 0 bytes, but must have 1 to 20"));
        assert!(
            fails("p", Some(&"k".repeat(21))).starts_with("the Kg key has 21 bytes, but must have 1 to 20")
        );
        assert_eq!(config("p", Some("0x6b")).unwrap().kg.unwrap().expose(), b"0x6b");
    }

    #[test]
    fn safe_6_a_config_prints_without_its_secrets() {
        let shown = format!("{:?}", config("hunter2", Some("kgkgkg")).unwrap());
        assert!(!shown.contains("hunter2") && !shown.contains("kgkgkg"), "{shown}");
    }
}
