//! In place of TLS where the program is built without it, which saves 0.7 MB.

use std::convert::Infallible;

use palisade_mqtt::MqttConnection;

use crate::config::{Pem, TlsPart};

/// There is none.
#[derive(Clone, Debug)]
pub(crate) struct Tls(Infallible);

impl Tls {
    pub(crate) fn new(_: &Pem) -> Result<Self, (TlsPart, String)> {
        Err((TlsPart::Ca, "this program has no TLS support".to_owned()))
    }

    pub(crate) fn protect(&self, _: MqttConnection) -> MqttConnection {
        match self.0 {}
    }
}
