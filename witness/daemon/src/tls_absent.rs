//! Replaces the `tls` module in a build without the feature `tls`, which is 0.7 MB smaller.

use std::convert::Infallible;

use palisade_mqtt::MqttConnection;

use crate::config::{PemFiles, TlsFileKind};

/// An uninhabited type, because this build cannot have a TLS configuration.
#[derive(Clone, Debug)]
pub(crate) struct TlsClientConfig(Infallible);

impl TlsClientConfig {
    pub(crate) fn new(_: &PemFiles) -> Result<Self, (TlsFileKind, String)> {
        Err((TlsFileKind::Ca, "this program has no TLS support".to_owned()))
    }

    pub(crate) fn apply_to(&self, _: MqttConnection) -> MqttConnection {
        match self.0 {}
    }
}
