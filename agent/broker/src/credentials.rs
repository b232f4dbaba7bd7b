//! Reads the password and the certificates with which a broker lets a client in.

use std::sync::Arc;

use palisade_config::{Broker, Login, Telemetry};
use palisade_os::secret;
use ring::digest;
use zeroize::Zeroizing;

use crate::tls;

/// User and password at a broker.
type Credentials = (String, Zeroizing<String>);

/// The secrets for a session with a broker, from the files that the configuration names.
#[derive(Clone, Default)]
pub struct BrokerCredentials {
    /// User and password, if the broker asks for them.
    pub login: Option<Credentials>,
    /// Whom to believe, and how to be believed; there if and only if the broker's address says so.
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

impl BrokerCredentials {
    /// For the telemetry broker.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn for_telemetry(telemetry: &Telemetry) -> Result<Self, String> {
        // Its session begins anew at each reload.
        let mut fingerprint = digest::Context::new(&digest::SHA256);
        Self::load("telemetry", &telemetry.broker, telemetry.login.as_ref(), &mut fingerprint)
    }

    /// `whose` names the broker in an error. `fingerprint` takes everything that is read, and tells whether a reload changed any of it.
    ///
    /// # Errors
    /// A file cannot be read, or is not valid.
    pub fn load(
        whose: &str,
        broker: &Broker,
        configured: Option<&Login>,
        fingerprint: &mut digest::Context,
    ) -> Result<Self, String> {
        let login = configured.map(login).transpose()?;
        if let Some((user, password)) = &login {
            fingerprint.update(user.as_bytes());
            fingerprint.update(password.as_bytes());
        }
        let tls = broker.tls.as_ref().map(|tls| tls::load(tls, fingerprint)).transpose();
        let tls = tls.map_err(|error| format!("cannot use TLS with the {whose} broker: {error}"))?;
        Ok(Self { login, tls })
    }
}

fn login(login: &Login) -> Result<Credentials, String> {
    let password = secret::load(&login.password).map_err(|error| error.to_string())?;
    let password = String::from_utf8(password.into_bytes())
        .map_err(|_| format!("the broker password of `{}` is not UTF-8. Save it as UTF-8", login.username))?;
    Ok((login.username.clone(), Zeroizing::new(password)))
}
