//! `palisade keygen`: generates a cluster key or a witness key, and explains how to install it.
//!
//! The witness is the cluster's tie-breaker on a third machine. For a witness key, the command also writes
//! the *witness file*, which describes the cluster to the witness and contains the key. An existing key is
//! never overwritten.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_config::{Cluster, KeyRef, SecretRef, quote_toml};
use palisade_os::destroy::{KnownContent, OwnershipCheck as _};

use crate::command::{CommandError, CommandResult, print};
use crate::config_files::{ConfigOption, load_config_without_fallback};
use crate::keys::{create_key_file, rename_existing_file, write};
use crate::witness_host::witness_config_text;

/// Which key to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
    /// The key that only the hosts share.
    Cluster,
    /// The key that the hosts share with the witness.
    Witness,
}

impl Kind {
    fn default_file(self) -> &'static Path {
        Path::new(match self {
            Self::Cluster => "/etc/palisade/cluster.key",
            Self::Witness => "/etc/palisade/witness.key",
        })
    }

    fn section(self) -> &'static str {
        match self {
            Self::Cluster => "[cluster]",
            Self::Witness => "[witness]",
        }
    }

    /// Returns the keys of this kind that the configuration lists.
    fn configured_keys(self, cluster: &Cluster) -> &[KeyRef] {
        match self {
            Self::Cluster => &cluster.keys,
            Self::Witness => {
                cluster.witness.as_ref().map(|witness| witness.keys.as_slice()).unwrap_or_default()
            }
        }
    }
}

/// Generate a cluster key or a witness key.
///
/// With `witness`, the command also writes the file that the witness needs, provided that the configuration
/// lists the key under `[witness]`. Run it again to regenerate that file.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The kind of key to generate.
    #[arg(value_enum, default_value_t = Kind::Cluster)]
    kind: Kind,
    /// The file for the key. An existing file is never overwritten.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    config: ConfigOption,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    keygen(options.kind, options.out.as_deref(), &options.config.config).map(|()| ExitCode::SUCCESS)
}

pub(crate) fn keygen(kind: Kind, out: Option<&Path>, config_path: &Path) -> Result<(), CommandError> {
    let loaded_config = load_cluster(config_path);
    let configured_keys =
        loaded_config.as_ref().map(|cluster| kind.configured_keys(cluster)).unwrap_or_default();

    // If systemd supplies the witness key as a credential, no key file is needed. Only write the witness
    // file.
    if kind == Kind::Witness
        && out.is_none()
        && let Ok(cluster) = &loaded_config
        && let Some(SecretRef::SystemdCredential(name)) = configured_keys.first().map(|key| &key.secret)
    {
        let instructions =
            write_witness_file(cluster, config_path).map_err(|error| add_credential_hint(name, error))?;
        print(&instructions);
        return Ok(());
    }

    let path = out.or_else(|| active_witness_key_path(kind, configured_keys)).unwrap_or(kind.default_file());
    let cluster_for_witness = match kind {
        Kind::Cluster => None,
        Kind::Witness => Some(require_witness_key_listed(config_path, &loaded_config, path)),
    };
    match (create_key_file(path), &cluster_for_witness) {
        (Ok(()), _) => print(&installation_advice(kind, path, configured_keys)),
        // An existing key is not an error here, because the operator may only want to regenerate the witness
        // file.
        (Err(error), Some(Ok(_))) if error.kind() == io::ErrorKind::AlreadyExists => {
            print(&format!("{}: this key already exists, and was kept.\n", path.display()));
        }
        (Err(error), _) => {
            let path = path.display();
            let hint = if error.kind() == io::ErrorKind::AlreadyExists {
                ". The existing key was kept. To change keys, create a new key file with --out, and list both files under `keys` in cluster.toml"
            } else {
                ""
            };
            return Err(CommandError::failed(format!("{path}: {error}{hint}")));
        }
    }

    match cluster_for_witness {
        None => {}
        Some(Ok(cluster)) => print(&write_witness_file(cluster, path)?),
        Some(Err(reason)) => print(&format!(
            "\nThe file for the witness's machine was not written: {reason}. Fix the cause, then run `palisade keygen witness`.\n"
        )),
    }
    Ok(())
}

/// Loads the configuration. The error is a short reason that fits into another message.
fn load_cluster(config_path: &Path) -> Result<Cluster, String> {
    let path = config_path.display();
    if !config_path.exists() {
        return Err(format!("{path} does not exist"));
    }
    load_config_without_fallback(config_path)
        .map_err(|_| format!("{path} is not valid (`palisade check config` shows why)"))
}

/// Returns the file of the first configured witness key, or `None` for a cluster key. After a key rotation,
/// that file differs from the default file.
fn active_witness_key_path(kind: Kind, configured_keys: &[KeyRef]) -> Option<&Path> {
    match (kind, &configured_keys.first()?.secret) {
        (Kind::Witness, SecretRef::File(file)) => Some(file),
        (Kind::Witness, SecretRef::SystemdCredential(_)) | (Kind::Cluster, _) => None,
    }
}

/// Explains how to supply the credential `name`. systemd passes a credential only to its service, so this
/// command cannot normally read the key.
fn add_credential_hint(name: &str, error: CommandError) -> CommandError {
    let hint = format!(
        ". If the key is in /etc/credstore, run `CREDENTIALS_DIRECTORY=/etc/credstore palisade keygen witness`. If there is no key yet, run `palisade keygen witness --out /etc/credstore/{name}`"
    );
    CommandError { message: error.message + &hint, ..error }
}

fn is_stored_at(key: &KeyRef, path: &Path) -> bool {
    matches!(&key.secret, SecretRef::File(file) if file == path)
}

/// Returns the cluster if its configuration lists the key at `path` under `[witness]`, and otherwise the
/// reason why the witness file cannot be written.
fn require_witness_key_listed<'a>(
    config_path: &Path,
    loaded_config: &'a Result<Cluster, String>,
    path: &Path,
) -> Result<&'a Cluster, String> {
    let cluster = loaded_config.as_ref().map_err(Clone::clone)?;
    if Kind::Witness.configured_keys(cluster).iter().any(|key| is_stored_at(key, path)) {
        Ok(cluster)
    } else {
        Err(format!("{} does not list the key {} under [witness]", config_path.display(), path.display()))
    }
}

/// Writes the witness file into the directory of `sibling_path`, and returns the instructions for installing
/// it.
fn write_witness_file(cluster: &Cluster, sibling_path: &Path) -> Result<String, CommandError> {
    let name = &cluster.name;
    let path: PathBuf = sibling_path.with_file_name(format!("{name}.witness.toml"));
    let text = witness_config_text(cluster).map_err(|error| CommandError::failed(error.to_string()))?;
    let failed = |error: io::Error| CommandError::failed(format!("{}: {error}", path.display()));
    // Delete an existing file only if it begins with the header that we generate. Any other file is renamed.
    let first_line = text.split_inclusive('\n').next().unwrap_or_default().as_bytes();
    match KnownContent(|earlier: &[u8]| earlier.starts_with(first_line)).claim(&path) {
        Ok(earlier) => earlier.remove().map_err(failed)?,
        Err(_) => rename_existing_file(&path)?,
    }
    write(&path, text.as_bytes()).map_err(failed)?;
    let path = path.display();
    Ok(format!(
        "\n{path}: the file for the witness's machine (mode 0600).\n\
         This command installs the file on that machine. Replace BOARD with the machine's name:\n\
         \n    ssh root@BOARD 'install -o palisade-witness -m 0600 /dev/stdin /etc/palisade-witness/clusters.d/{name}.toml \
         && systemctl reload-or-restart palisade-witness' <{path}\n"
    ))
}

/// Explains how to distribute the new key at `path`, and how to add it to the configuration.
fn installation_advice(kind: Kind, path: &Path, configured_keys: &[KeyRef]) -> String {
    let (key_kind, copy_instruction) = match kind {
        Kind::Cluster => ("cluster", "Copy the key to every host of the cluster and to no other machine"),
        Kind::Witness => ("witness", "Copy the key to every host of the cluster"),
    };
    let section = kind.section();
    let shown_path = path.display();
    let copy_advice = format!(
        "{shown_path}: a new {key_kind} key (mode 0600).\n\
         {copy_instruction}:\n\
         \n    scp -p {shown_path} root@HOST:{shown_path}\n"
    );
    if configured_keys.iter().any(|key| is_stored_at(key, path)) {
        return format!("{copy_advice}\ncluster.toml already lists this key under {section}.\n");
    }
    let keys_line = keys_line_with_new_key(configured_keys, path);
    if configured_keys.is_empty() {
        return format!(
            "{copy_advice}\nThen list it under {section} in cluster.toml on every host:\n\
             \n    {keys_line}\n\
             \nIf the list has other keys, add this one at the end, with an id that was never used.\n"
        );
    }
    let witness_first_note = match kind {
        Kind::Cluster => "",
        Kind::Witness => {
            "\nIn each round of the key change, the witness must get the new list before the hosts. So run `palisade keygen witness`, and the command that it prints, before `palisade push`."
        }
    };
    format!(
        "{shown_path}: a new {key_kind} key (mode 0600).\n\
         \nThe cluster already has a key. To change it, go through three rounds. In each round, edit cluster.toml on this host,\n\
         then run `palisade push`. It copies the file and the keys to every host.{witness_first_note}\n\
         \n1. List the new key last under {section}:\n\
         \n    {keys_line}\n\
         \n2. List the new key first. Each key keeps its id.\n\
         3. Remove the old key from the list, and delete its file on every host.\n"
    )
}

/// Formats the `keys` line of the configuration, with the key at `path` appended.
///
/// The new key gets an unused id. If an id were reused, hosts that still have the old list would decrypt with
/// the wrong key, and would stop receiving the heartbeats of hosts that have the new list.
fn keys_line_with_new_key(configured_keys: &[KeyRef], path: &Path) -> String {
    let key_entry =
        |id: u8, kind: &str, location: &str| format!("{{ id = {id}, {kind} = {} }}", quote_toml(location));
    let mut keys: Vec<String> = configured_keys
        .iter()
        .map(|key| match &key.secret {
            SecretRef::File(file) => key_entry(key.id, "file", &file.display().to_string()),
            SecretRef::SystemdCredential(name) => key_entry(key.id, "credential", name),
        })
        .collect();
    let is_taken = |id: &u8| configured_keys.iter().any(|key| key.id == *id);
    let highest_id = configured_keys.iter().map(|key| key.id).max().unwrap_or(0);
    // A configuration lists at most four keys, so a free id always exists.
    let new_id = highest_id.checked_add(1).or_else(|| (1..=u8::MAX).find(|id| !is_taken(id))).unwrap_or(1);
    keys.push(key_entry(new_id, "file", &path.display().to_string()));
    format!("keys = [ {} ]", keys.join(", "))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use palisade_agent::testing::TempDir;
    use palisade_os::secret::{self, KEY_BYTES};

    use super::*;

    const NO_CONFIG: &str = "/nonexistent/cluster.toml";

    fn generate(kind: Kind, path: &Path) -> Result<(), CommandError> {
        keygen(kind, Some(path), Path::new(NO_CONFIG))
    }

    #[test]
    fn generated_key_is_loadable_and_never_overwritten() {
        let dir = TempDir::new();
        let path = dir.path().join("cluster.key");
        generate(Kind::Cluster, &path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        let first = secret::load_key(&SecretRef::File(path.clone())).unwrap();
        let error = generate(Kind::Witness, &path).unwrap_err();
        assert!(error.message.contains("existing key was kept"), "{}", error.message);
        assert_eq!(secret::load_key(&SecretRef::File(path)).unwrap().expose(), first.expose());
        let other = dir.path().join("witness.key");
        generate(Kind::Witness, &other).unwrap();
        assert_ne!(secret::load_key(&SecretRef::File(other)).unwrap().expose(), first.expose());
    }

    #[test]
    fn missing_directory_is_an_error() {
        let dir = TempDir::new();
        let error = generate(Kind::Cluster, &dir.path().join("none/cluster.key")).unwrap_err();
        assert!(error.exit_status == 1 && error.message.contains("none/cluster.key"), "{}", error.message);
    }

    /// The expected file is the example `edge-a.toml`. The witness's own tests parse that file too, so the
    /// two programs agree on its format.
    #[test]
    fn witness_file_matches_the_configuration() {
        let dir = TempDir::new();
        let key = dir.path().join("witness.key");
        let config_path = dir.path().join("cluster.toml");
        let text = |file: &Path| {
            format!(
                "[cluster]\nname = \"edge-a\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
                 [witness]\nbroker = \"mqtt://b\"\nkeys = [ {{ id = 1, file = {file:?} }} ]\n\
                 [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
                 [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
            )
        };
        std::fs::write(&config_path, text(Path::new("/other.key"))).unwrap();
        assert!(
            require_witness_key_listed(&config_path, &load_cluster(&config_path), &key)
                .unwrap_err()
                .contains("does not list")
        );
        std::fs::write(&config_path, text(&key)).unwrap();
        keygen(Kind::Witness, Some(&key), &config_path).unwrap();
        // A second run takes the path of the key from the configuration. It keeps the key, and rewrites the
        // witness file.
        std::fs::write(&key, format!("{}\n", "5a".repeat(KEY_BYTES))).unwrap();
        keygen(Kind::Witness, None, &config_path).unwrap();
        let witness_file = dir.path().join("edge-a.witness.toml");
        assert_eq!(std::fs::metadata(&witness_file).unwrap().mode() & 0o7777, 0o600);
        let expected =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../witness/daemon/doc/edge-a.toml"));
        assert_eq!(std::fs::read_to_string(&witness_file).unwrap(), expected);
    }

    #[test]
    fn no_key_file_is_created_for_a_systemd_credential() {
        let dir = TempDir::new();
        let config_path = dir.path().join("cluster.toml");
        let text = "[cluster]\nname = \"edge-a\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [witness]\nbroker = \"mqtt://b\"\nkeys = [ { id = 1, credential = \"witness.key\" } ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n";
        std::fs::write(&config_path, text).unwrap();
        let error = keygen(Kind::Witness, None, &config_path).unwrap_err();
        assert!(error.message.contains("--out /etc/credstore/witness.key"), "{}", error.message);
        assert_eq!(palisade_testing::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// Operators paste the printed line into the configuration, and a duplicate id would break the
    /// heartbeats.
    #[test]
    fn additional_key_is_appended_with_an_unused_id() {
        let keys = r#"[ { id = 2, file = "/k" }, { id = 7, credential = "old.key" } ]"#;
        let text = format!(
            "[cluster]\nname = \"edge-a\"\nkeys = {keys}\n\
             [witness]\nbroker = \"mqtt://b\"\nkeys = [ {{ id = 255, file = \"/w\" }}, {{ id = 1, file = \"/v\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
        );
        let cluster = Cluster::parse(&text, "x").unwrap();
        let advice_for = |kind: Kind, path: &str| {
            installation_advice(kind, Path::new(path), kind.configured_keys(&cluster))
        };
        let new = advice_for(Kind::Cluster, "/new");
        let line = r#"keys = [ { id = 2, file = "/k" }, { id = 7, credential = "old.key" }, { id = 8, file = "/new" } ]"#;
        assert!(new.contains(line) && new.contains("three rounds"), "{new}");
        let new = advice_for(Kind::Witness, "/new");
        assert!(new.contains(r#"{ id = 1, file = "/v" }, { id = 2, file = "/new" } ]"#), "{new}");
        assert!(new.contains("the witness must get the new list before the hosts"), "{new}");
        let already_listed = advice_for(Kind::Witness, "/w");
        assert!(
            already_listed.contains("already lists this key under [witness]")
                && !already_listed.contains("keys = "),
            "{already_listed}"
        );
        let first = installation_advice(Kind::Cluster, Path::new("/new"), &[]);
        assert!(first.contains(r#"keys = [ { id = 1, file = "/new" } ]"#), "{first}");
    }
}
