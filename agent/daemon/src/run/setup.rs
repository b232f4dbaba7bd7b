//! Loads the configuration together with all secrets that it refers to.
//!
//! This happens at startup and on each reload. If any part cannot be loaded, the whole configuration is
//! rejected, so the agent never runs with a partly loaded configuration.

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
    /// The validated configuration, with the site-specific settings resolved for this host's site.
    pub(crate) cluster: Arc<Cluster>,
    /// The configuration with the text of its file, which is stored for restarts and for `palisade replay`.
    pub(crate) config: ConfigWithText,
    /// The id of this host in the configuration.
    pub(crate) me: HostId,
    /// This machine's identity.
    pub(crate) machine: MachineId,
    /// The keys that protect the messages between the hosts.
    pub(crate) keyring: Keyring,
    /// The keys and credentials for the witness (the cluster's tie-breaker), if one is configured.
    pub(crate) witness: Option<witness::WitnessAccess>,
    /// A hash of the secrets in `witness`. A reload compares it to detect changed secrets.
    pub(crate) witness_fingerprint: Option<[u8; 32]>,
    /// The credentials for the telemetry broker.
    pub(crate) telemetry_credentials: BrokerCredentials,
    /// The fence devices, such as BMCs, that are used to power hosts off.
    pub(crate) devices: Vec<LoadedDevice>,
}

impl AgentSetup {
    /// Reads the configuration at `path` and all secrets that it refers to. An error is a complete message
    /// for the operator.
    pub(crate) fn load(path: &Path) -> Result<Self, String> {
        Self::from_config(config_file::load_with_text(path)?, path)
    }

    /// Reads all secrets that `config` refers to. `path` is only used in error messages.
    pub(crate) fn from_config(config: ConfigWithText, path: &Path) -> Result<Self, String> {
        let cluster = config.cluster().clone();
        let machine = identity::machine_uuid().map_err(|error| error.to_string())?;
        let machine =
            MachineId::parse(&machine).ok_or_else(|| format!("{machine} is not a valid machine UUID"))?;
        let me = cluster.host_of_machine(machine).ok_or_else(|| unknown_machine_error(path, machine))?.id;
        let cluster = cluster.with_parts_at_site_of(me);
        let (keyring, cluster_keys_hash) = load_keyring(&cluster, &cluster.keys)?;
        let mut witness = None;
        let mut witness_fingerprint = None;
        if let Some(settings) = &cluster.witness {
            let (witness_keyring, mut fingerprint) = load_keyring(&cluster, &settings.keys)?;
            let broker_credentials = BrokerCredentials::load(
                "witness",
                &settings.broker,
                settings.login.as_ref(),
                &mut fingerprint,
            )?;
            // In a cluster with sites, a host also announces through the witness's broker that it is leaving.
            // That message is for the other hosts, so it needs the cluster keys.
            let mut cluster_keyring = None;
            if !cluster.sites.is_empty() {
                cluster_keyring = Some(keyring.clone());
                fingerprint.update(cluster_keys_hash.finish().as_ref());
            }
            witness = Some(witness::WitnessAccess { witness_keyring, broker_credentials, cluster_keyring });
            witness_fingerprint = fingerprint.finish().as_ref().try_into().ok();
        }
        let telemetry_credentials = telemetry_credentials(&cluster)?;
        let devices = fences::load_devices(&cluster, me)?;
        Ok(Self {
            cluster,
            config,
            me,
            machine,
            keyring,
            witness,
            witness_fingerprint,
            telemetry_credentials,
            devices,
        })
    }

    /// Fails if the configuration has an unsafe setting. The agent still starts with such a setting, so that
    /// an upgrade cannot take a host down, but a reload must not introduce one.
    pub(crate) fn check_for_reload(&self) -> Result<(), String> {
        if let Some(hazard) = self.cluster.hazards.first() {
            return Err(hazard.error().to_string());
        }
        match self.devices.iter().find_map(LoadedDevice::refusal_reason) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// This host's name.
    pub(crate) fn host_name(&self) -> &str {
        self.cluster.host(self.me).map_or("", |host| host.name.as_str())
    }
}

fn unknown_machine_error(path: &Path, machine: MachineId) -> String {
    format!(
        "{}: no [[host]] has machine = \"{machine}\", which is this machine's UUID. Add this host, or correct its `machine`",
        path.display()
    )
}

/// Loads `keys`. Also returns an unfinished hash of them, to which the caller can add further secrets.
fn load_keyring(cluster: &Cluster, keys: &[KeyRef]) -> Result<(Keyring, digest::Context), String> {
    let mut fingerprint = digest::Context::new(&digest::SHA256);
    let mut root_keys = Vec::with_capacity(keys.len());
    for key in keys {
        let secret = secret::load_key(&key.secret).map_err(|error| error.to_string())?;
        fingerprint.update(&[key.id]);
        fingerprint.update(secret.expose());
        root_keys.push((key.id, RootKey::new(*secret.expose())));
    }
    let keyring = Keyring::new(&cluster.name, root_keys).map_err(|error| error.to_string())?;
    Ok((keyring, fingerprint))
}

/// Loads the credentials for the telemetry broker. Returns empty credentials if telemetry is not configured.
pub fn telemetry_credentials(cluster: &Cluster) -> Result<BrokerCredentials, String> {
    match &cluster.telemetry {
        Some(telemetry) => BrokerCredentials::for_telemetry(telemetry),
        None => Ok(BrokerCredentials::default()),
    }
}
