//! In place of TLS where the program is built without it, which saves 0.7 MB.

use std::convert::Infallible;

use palisade_mqtt::MqttConnection;

use crate::config::{PemFiles, TlsFileKind};

/// There is none.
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
