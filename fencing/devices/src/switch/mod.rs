//! Managed switches: a host's port is closed by SNMP (`ifAdminStatus` of IF-MIB, RFC 2863), and read back.
//!
//! Decides which of a switch's words mean closed. Never: an order to a port with another alias (SAFE-4); a user of version 3
//! without authentication and privacy.
//!
//! SNMP itself is ours. The one kept client for Rust, `snmp2` 0.5, takes a late answer for an error of the next question, takes
//! over a boot count from reports that nobody has signed, writes through a shared reference, and keeps passwords in memory that it
//! neither wipes nor hides from a debug print; orders that cut a host off want each of these otherwise.
//!
//! From the bottom: `ber` reads and writes shapes, `message` PDUs, `usm` what version 3 puts around them, `codec` what they say of
//! a port (all pure); `session` asks, `driver` is the device.

mod ber;
mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod message;
mod session;
mod usm;

use palisade_config::{SecretRef, SnmpLogin, Switch as Settings};

use crate::Secret;
use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;

pub use driver::SwitchDriver;

/// The settings of one switch port, with the secrets of the login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchConfig {
    settings: Settings,
    login: SnmpLogin<Secret>,
}

impl SwitchConfig {
    /// `load` reads a secret.
    ///
    /// # Errors
    /// A secret cannot be read or used. The text says why.
    pub fn new(
        settings: Settings,
        load: &dyn Fn(&SecretRef) -> Result<Secret, String>,
    ) -> Result<Self, String> {
        let login = match &settings.login {
            SnmpLogin::Community(community) => SnmpLogin::Community(load(community)?),
            SnmpLogin::User { user, auth, auth_password, priv_password } => SnmpLogin::User {
                user: user.clone(),
                auth: *auth,
                auth_password: load(auth_password)?,
                priv_password: load(priv_password)?,
            },
        };
        match &login {
            SnmpLogin::Community(community) if community.is_empty() => {
                return Err("the SNMP community is empty".to_owned());
            }
            SnmpLogin::Community(_) => {}
            SnmpLogin::User { auth_password, priv_password, .. } => {
                let passwords = [("auth_password", auth_password), ("priv_password", priv_password)];
                let min = usm::PASSWORD_LEN_MIN;
                if let Some((name, _)) = passwords.into_iter().find(|(_, password)| password.len() < min) {
                    return Err(format!("{name} must have at least {min} bytes for SNMPv3"));
                }
            }
        }
        Ok(Self { settings, login })
    }
}

impl DeviceSettings for Settings {
    type Config = SwitchConfig;
    type Driver = SwitchDriver;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<SwitchConfig, String> {
        SwitchConfig::new(self.clone(), around.load_secret)
    }

    fn open_driver(config: SwitchConfig, _: Option<FenceSender>) -> SwitchDriver {
        SwitchDriver::new(config)
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::DeviceKind;

    use super::*;
    use crate::configured::configured;

    #[test]
    fn a_secret_is_long_enough_for_its_protocol() {
        // The name of each file is the secret in it.
        let load = |reference: &SecretRef| {
            let SecretRef::File(path) = reference else { unreachable!() };
            Ok(Secret::new(path.to_str().unwrap().as_bytes()[1..].to_vec()))
        };
        let config = |login: &str| {
            let settings = format!("address = \"10.77.1.50:161\"\nport = 1\n{login}");
            let DeviceKind::Switch(settings) = configured("switch", &settings) else { unreachable!() };
            SwitchConfig::new(settings, &load).map(drop)
        };
        let community = |community: &str| config(&format!("community = {{ file = \"/{community}\" }}"));
        assert_eq!(community("c"), Ok(()));
        assert_eq!(community(""), Err("the SNMP community is empty".to_owned()));
        let user = |auth: &str, privacy: &str| {
            config(&format!(
                "user = \"palisade\"\nauth_password = {{ file = \"/{auth}\" }}\npriv_password = {{ file = \"/{privacy}\" }}"
            ))
        };
        assert_eq!(user("12345678", "12345678"), Ok(()));
        for (auth, privacy, which) in
            [("1234567", "12345678", "auth_password"), ("12345678", "", "priv_password")]
        {
            assert_eq!(user(auth, privacy), Err(format!("{which} must have at least 8 bytes for SNMPv3")));
        }
    }
}
