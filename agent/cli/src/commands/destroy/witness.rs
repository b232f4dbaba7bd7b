//! Removes the cluster's file from the witness host, which would otherwise refuse a new cluster with the same name.

use palisade_config::Cluster;
use palisade_os::secret;
use zeroize::Zeroizing;

use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::witness_host;

/// Removes the file `$1` if it has the key on standard input (SAFE-14), and prints `foreign` if it has another one. A witness without any
/// cluster rejects the reload, and is stopped instead.
const FORGET: &str = r#"set -e
    if [ -e "$1" ]; then
        grep -qFf - "$1" || { echo foreign; exit; }
        rm "$1"
    fi
    systemctl is-active -q palisade-witness || exit 0
    systemctl reload palisade-witness 2>/dev/null && exit
    set -- "${1%/*}"/*.toml
    [ ! -e "$1" ] || { echo 'the witness rejects its other files. See `journalctl -u palisade-witness`' >&2; exit 1; }
    systemctl disable -q --now palisade-witness"#;

pub(super) struct WitnessHost {
    host: TargetHost,
    file: String,
    /// The cluster's witness keys, one on each line.
    keys: Zeroizing<String>,
}

impl WitnessHost {
    /// Logs in. `None`: the cluster has no witness, or the operator has been told to remove its file by hand. The broker's machine need not
    /// be that of the witness, so only a `machine` that the operator has named must be reachable.
    pub(super) fn connect(
        hosts: &HostConnections,
        cluster: &Cluster,
        machine: Option<&str>,
    ) -> Result<Option<Self>, CommandError> {
        let Some(witness) = &cluster.witness else {
            return match machine {
                Some(_) => Err(CommandError::usage("the cluster has no witness. Leave --witness out")),
                None => Ok(None),
            };
        };
        let at = machine.unwrap_or(&witness.broker.host);
        let host = TargetHost { name: at.to_owned(), ssh_destination: Some(at.to_owned()) };
        let file = witness_host::witness_config_path(&cluster.name);
        let has_witness =
            "test -d /etc/palisade-witness || { echo 'the witness is not installed there' >&2; exit 1; }";
        if let Err(why) = hosts.open_connection(&host, &["sh", "-c", has_witness]) {
            if machine.is_some() {
                return Err(CommandError::failed(format!("witness {at}: {why}")));
            }
            print(&format!(
                "warning: witness {at}: {why}\nName its machine with --witness, or delete {file} there and restart palisade-witness\n"
            ));
            return Ok(None);
        }
        // SAFE-6: a growing text would leave copies of the keys behind.
        let mut keys =
            Zeroizing::new(String::with_capacity(witness.keys.len() * 2 * (secret::KEY_BYTES + 1)));
        // An interrupted run may have deleted the keys, but only after the witness's file. Without a key, no file is removed.
        for key in witness.keys.iter().filter_map(|key| secret::load_key(&key.secret).ok()) {
            keys.push_str(&secret::format_key(*key.expose()));
        }
        Ok(Some(Self { host, file, keys }))
    }

    pub(super) fn forget_cluster(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let Self { host, file, keys } = self;
        let answer = hosts.run(host, &["sh", "-c", FORGET, "sh", file], keys.as_bytes());
        let answer = answer.map_err(|why| CommandError::failed(format!("witness {}: {why}", host.name)))?;
        if !answer.is_empty() {
            print(&format!(
                "warning: {file} stays on {}, because it is not known to have the key of this cluster\n",
                host.name
            ));
        }
        Ok(())
    }
}
