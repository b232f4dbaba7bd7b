//! The checked configuration, with every secret that it names. It is read at the start and at each reload, and used only if all of it could
//! be read.

use std::path::Path;
use std::sync::Arc;

use palisade_broker::BrokerCredentials;
use palisade_config::{Cluster, ConfigWithText, KeyRef, MachineId};
use palisade_os::{config_file, secret};
use palisade_proto::HostId;
use palisade_proto::seal::{Keyring, RootKey};
use ring::digest;

use crate::fences::{self, LoadedDevice};
use crate::{identity, witness};

/// A configuration with its secrets.
pub(crate) struct AgentSetup {
    /// The checked configuration, as this host uses it.
    pub(crate) cluster: Arc<Cluster>,
    /// The configuration with the file's text, for the recording.
    pub(crate) config: ConfigWithText,
    /// Which of its hosts this is.
    pub(crate) me: HostId,
    /// This machine's identity.
    pub(crate) machine: MachineId,
    /// The cluster keys.
    pub(crate) keyring: Keyring,
    /// How to reach the witness.
    pub(crate) witness: Option<witness::WitnessAccess>,
    /// Tells whether a reload changed anything about the witness; not the secret itself.
    pub(crate) witness_fingerprint: Option<[u8; 32]>,
    /// How to be let in by the telemetry broker.
    pub(crate) telemetry_credentials: BrokerCredentials,
    /// The fence devices.
    pub(crate) devices: Vec<LoadedDevice>,
}

impl AgentSetup {
    /// Reads `path` and everything it names. The error is one message with the place, what is wrong and the way out.
    pub(crate) fn load(path: &Path) -> Result<Self, String> {
        Self::from_config(config_file::load_with_text(path)?, path)
    }

    /// Reads everything that a configuration names. `path` is for its errors.
    pub(crate) fn from_config(written: ConfigWithText, path: &Path) -> Result<Self, String> {
        let cluster = written.cluster().clone();
        let machine = identity::machine_uuid().map_err(|error| error.to_string())?;
        let machine =
            MachineId::parse(&machine).ok_or_else(|| format!("{machine} is not a valid machine UUID"))?;
        let me = cluster.host_of_machine(machine).map(|host| host.id).ok_or_else(|| nobody(path, machine))?;
        let cluster = cluster.with_parts_at_site_of(me);
        let (keyring, of_keys) = keyring(&cluster, &cluster.keys)?;
        let mut witness = None;
        let mut witness_fingerprint = None;
        if let Some(configured) = &cluster.witness {
            let of_cluster = (!cluster.sites.is_empty()).then(|| keyring.clone());
            let (keyring, mut fingerprint) = self::keyring(&cluster, &configured.keys)?;
            let broker = BrokerCredentials::load(
                "witness",
                &configured.broker,
                configured.login.as_ref(),
                &mut fingerprint,
            )?;
            if of_cluster.is_some() {
                fingerprint.update(of_keys.finish().as_ref());
            }
            witness = Some(witness::WitnessAccess {
                witness_keyring: keyring,
                broker_credentials: broker,
                cluster_keyring: of_cluster,
            });
            witness_fingerprint = fingerprint.finish().as_ref().try_into().ok();
        }
        let telemetry = telemetry_credentials(&cluster)?;
        let devices = fences::load_devices(&cluster, me)?;
        Ok(Self {
            cluster,
            config: written,
            me,
            machine,
            keyring,
            witness,
            witness_fingerprint,
            telemetry_credentials: telemetry,
            devices,
        })
    }

    /// Fails with an unsafe setting. An agent starts with such a setting, but does not take it from a reload.
    pub(crate) fn check_for_reload(&self) -> Result<(), String> {
        if let Some(hazard) = self.cluster.hazards.first() {
            return Err(hazard.error().to_string());
        }
        self.devices.iter().find_map(LoadedDevice::refusal_reason).map_or(Ok(()), Err)
    }

    /// This host's name.
    pub(crate) fn host_name(&self) -> &str {
        self.cluster.host(self.me).map_or("", |host| host.name.as_str())
    }
}

fn nobody(path: &Path, machine: MachineId) -> String {
    format!(
        "{}: no [[host]] has machine = \"{machine}\", which is this machine's UUID. Add this host, or correct its `machine`",
        path.display()
    )
}

fn keyring(cluster: &Cluster, keys: &[KeyRef]) -> Result<(Keyring, digest::Context), String> {
    let mut fingerprint = digest::Context::new(&digest::SHA256);
    let mut roots = Vec::with_capacity(keys.len());
    for key in keys {
        let secret = secret::load_key(&key.secret).map_err(|error| error.to_string())?;
        fingerprint.update(&[key.id]);
        fingerprint.update(secret.expose());
        roots.push((key.id, RootKey::new(*secret.expose())));
    }
    let keyring = Keyring::new(&cluster.name, roots).map_err(|error| error.to_string())?;
    Ok((keyring, fingerprint))
}

/// How to be let in by the telemetry broker; without telemetry there is nothing to know.
pub fn telemetry_credentials(cluster: &Cluster) -> Result<BrokerCredentials, String> {
    Ok(cluster.telemetry.as_ref().map(BrokerCredentials::for_telemetry).transpose()?.unwrap_or_default())
}
