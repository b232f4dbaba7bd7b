//! `palisade keygen`: makes a key, once, and says where it belongs; for the witness's board also the file that makes it serve the
//! cluster.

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

    /// The keys that a configuration lists already.
    fn listed(self, cluster: &Cluster) -> &[KeyRef] {
        match self {
            Self::Cluster => &cluster.keys,
            Self::Witness => {
                cluster.witness.as_ref().map(|witness| witness.keys.as_slice()).unwrap_or_default()
            }
        }
    }
}

/// Make a cluster key or a witness key. With `witness`, also write the file that the witness host needs.
///
/// The file for the witness host is written only if the configuration lists the key under `[witness]`. Each later call writes the
/// file again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The kind of key to make.
    #[arg(value_enum, default_value_t = Kind::Cluster)]
    kind: Kind,
    /// The file for the key. An existing file is never overwritten.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    config: ConfigOption,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    keygen(options.kind, options.out.as_deref(), &options.config.config)
}

pub(crate) fn keygen(kind: Kind, out: Option<&Path>, config: &Path) -> CommandResult {
    let known = read(config);
    let listed = known.as_ref().map(|cluster| kind.listed(cluster)).unwrap_or_default();
    if let (Kind::Witness, None, Some(SecretRef::SystemdCredential(name)), Ok(cluster)) =
        (kind, out, listed.first().map(|key| &key.secret), &known)
    {
        let board = for_board(cluster, config).map_err(|failure| of_credential(name, failure))?;
        print(&board);
        return Ok(ExitCode::SUCCESS);
    }
    let path = out.or_else(|| spoken(kind, listed)).unwrap_or(kind.default_file());
    let board = match kind {
        Kind::Cluster => None,
        Kind::Witness => Some(names(config, &known, path)),
    };
    match (create_key_file(path), &board) {
        (Ok(()), _) => print(&advice(kind, path, listed)),
        // The files for the board can be made again at any time.
        (Err(error), Some(Ok(_))) if error.kind() == io::ErrorKind::AlreadyExists => {
            print(&format!("{}: this key already exists, and was kept.\n", path.display()));
        }
        (Err(error), _) => {
            let path = path.display();
            let way_out = if error.kind() == io::ErrorKind::AlreadyExists {
                ". The existing key was kept. To change keys, create a new key file with --out, and list both files under `keys` in cluster.toml"
            } else {
                ""
            };
            return Err(CommandError::failed(format!("{path}: {error}{way_out}")));
        }
    }
    match board {
        None => {}
        Some(Ok(cluster)) => print(&for_board(cluster, path)?),
        Some(Err(why)) => print(&format!(
            "\nThe file for the witness's machine was not written: {why}. Correct the cause, then run `palisade keygen witness`.\n"
        )),
    }
    Ok(ExitCode::SUCCESS)
}

/// The configuration; otherwise what is the matter with it.
fn read(config: &Path) -> Result<Cluster, String> {
    let shown = config.display();
    if !config.exists() {
        return Err(format!("{shown} does not exist"));
    }
    load_config_without_fallback(config)
        .map_err(|_| format!("{shown} is not valid (`palisade check config` shows why)"))
}

/// After a rotation the witness's key has another name than at first: it is the one that the board's file is made for.
fn spoken(kind: Kind, listed: &[KeyRef]) -> Option<&Path> {
    match (kind, &listed.first()?.secret) {
        (Kind::Witness, SecretRef::File(file)) => Some(file),
        (Kind::Witness, SecretRef::SystemdCredential(_)) | (Kind::Cluster, _) => None,
    }
}

/// systemd gives it to the service, and to nobody else.
fn of_credential(name: &str, failure: CommandError) -> CommandError {
    let way_out = format!(
        ". If the key is in /etc/credstore, run `CREDENTIALS_DIRECTORY=/etc/credstore palisade keygen witness`. If there is no key yet, run `palisade keygen witness --out /etc/credstore/{name}`"
    );
    CommandError { message: failure.message + &way_out, ..failure }
}

fn is_at(key: &KeyRef, path: &Path) -> bool {
    matches!(&key.secret, SecretRef::File(file) if file == path)
}

/// The cluster whose witness has the key at `path`; otherwise what the configuration lacks.
fn names<'a>(config: &Path, known: &'a Result<Cluster, String>, path: &Path) -> Result<&'a Cluster, String> {
    let cluster = known.as_ref().map_err(Clone::clone)?;
    if Kind::Witness.listed(cluster).iter().any(|key| is_at(key, path)) {
        Ok(cluster)
    } else {
        Err(format!("{} does not list the key {} under [witness]", config.display(), path.display()))
    }
}

/// Writes the cluster as its witness has to know it, `beside` the key or the configuration; how it gets onto the board.
fn for_board(cluster: &Cluster, beside: &Path) -> Result<String, CommandError> {
    let name = &cluster.name;
    let path: PathBuf = beside.with_file_name(format!("{name}.witness.toml"));
    let text = witness_config_text(cluster).map_err(|error| CommandError::failed(error.to_string()))?;
    let failed = |error: io::Error| CommandError::failed(format!("{}: {error}", path.display()));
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

fn advice(kind: Kind, path: &Path, listed: &[KeyRef]) -> String {
    let (what, copy_it) = match kind {
        Kind::Cluster => ("cluster", "Copy the key to every host of the cluster and to no other machine"),
        Kind::Witness => ("witness", "Copy the key to every host of the cluster"),
    };
    let (section, shown) = (kind.section(), path.display());
    let copy = format!(
        "{shown}: a new {what} key (mode 0600).\n\
         {copy_it}:\n\
         \n    scp -p {shown} root@HOST:{shown}\n"
    );
    if listed.iter().any(|key| is_at(key, path)) {
        return format!("{copy}\ncluster.toml already lists this key under {section}.\n");
    }
    let keys = with_new(listed, path);
    if listed.is_empty() {
        return format!(
            "{copy}\nThen list it under {section} in cluster.toml on every host:\n\
             \n    {keys}\n\
             \nIf the list has other keys, add this one at the end, with an id that was never used.\n"
        );
    }
    let board_first = match kind {
        Kind::Cluster => "",
        Kind::Witness => {
            "\nIn each round of the key change, the witness must get the new list before the hosts. So run `palisade keygen witness`, and the command that it prints, before `palisade push`."
        }
    };
    format!(
        "{shown}: a new {what} key (mode 0600).\n\
         \nThe cluster already has a key. To change it, go through three rounds. In each round, edit cluster.toml on this host,\n\
         then run `palisade push`. It copies the file and the keys to every host.{board_first}\n\
         \n1. List the new key last under {section}:\n\
         \n    {keys}\n\
         \n2. List the new key first. Each key keeps its id.\n\
         3. Remove the old key from the list, and delete its file on every host.\n"
    )
}

/// The line of the configuration that has the key at `path` beside those that are `listed`. An id is never used again: hosts that have
/// not read the new list would take one key for the other, and not hear whoever has.
fn with_new(listed: &[KeyRef], path: &Path) -> String {
    let line = |id: u8, kind: &str, place: &str| format!("{{ id = {id}, {kind} = {} }}", quote_toml(place));
    let mut keys: Vec<String> = listed
        .iter()
        .map(|key| match &key.secret {
            SecretRef::File(file) => line(key.id, "file", &file.display().to_string()),
            SecretRef::SystemdCredential(name) => line(key.id, "credential", name),
        })
        .collect();
    let taken = |id: &u8| listed.iter().any(|key| key.id == *id);
    let highest = listed.iter().map(|key| key.id).max().unwrap_or(0);
    // At most four are listed, so one of all is free.
    let free = highest.checked_add(1).or_else(|| (1..=u8::MAX).find(|id| !taken(id))).unwrap_or(1);
    keys.push(line(free, "file", &path.display().to_string()));
    format!("keys = [ {} ]", keys.join(", "))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use palisade_agent::testing::TempDir;
    use palisade_os::secret::{self, KEY_BYTES};

    use super::*;

    const NO_CONFIG: &str = "/nonexistent/cluster.toml";

    fn made(kind: Kind, path: &Path) -> CommandResult {
        keygen(kind, Some(path), Path::new(NO_CONFIG))
    }

    #[test]
    fn a_key_is_made_once_and_can_be_loaded() {
        let dir = TempDir::new();
        let path = dir.path().join("cluster.key");
        assert_eq!(made(Kind::Cluster, &path).unwrap(), ExitCode::SUCCESS);
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        let first = secret::load_key(&SecretRef::File(path.clone())).unwrap();
        let failure = made(Kind::Witness, &path).unwrap_err();
        assert!(failure.message.contains("existing key was kept"), "{}", failure.message);
        assert_eq!(secret::load_key(&SecretRef::File(path)).unwrap().expose(), first.expose());
        let other = dir.path().join("witness.key");
        made(Kind::Witness, &other).unwrap();
        assert_ne!(secret::load_key(&SecretRef::File(other)).unwrap().expose(), first.expose());
    }

    #[test]
    fn a_key_needs_its_directory() {
        let dir = TempDir::new();
        let failure = made(Kind::Cluster, &dir.path().join("none/cluster.key")).unwrap_err();
        assert!(
            failure.exit_status == 1 && failure.message.contains("none/cluster.key"),
            "{}",
            failure.message
        );
    }

    /// The witness's own tests read the same example.
    #[test]
    fn the_board_is_given_the_cluster_as_the_configuration_has_it() {
        let dir = TempDir::new();
        let (key, config) = (dir.path().join("witness.key"), dir.path().join("cluster.toml"));
        let text = |file: &Path| {
            format!(
                "[cluster]\nname = \"edge-a\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
                 [witness]\nbroker = \"mqtt://b\"\nkeys = [ {{ id = 1, file = {file:?} }} ]\n\
                 [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
                 [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
            )
        };
        std::fs::write(&config, text(Path::new("/other.key"))).unwrap();
        assert!(names(&config, &read(&config), &key).unwrap_err().contains("does not list"));
        std::fs::write(&config, text(&key)).unwrap();
        keygen(Kind::Witness, Some(&key), &config).unwrap();
        // Again, with a key that is there: it stays, and the file is made anew. Which key it is, the configuration says.
        std::fs::write(&key, format!("{}\n", "5a".repeat(KEY_BYTES))).unwrap();
        keygen(Kind::Witness, None, &config).unwrap();
        let board = dir.path().join("edge-a.witness.toml");
        assert_eq!(std::fs::metadata(&board).unwrap().mode() & 0o7777, 0o600);
        let expected =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../witness/daemon/doc/edge-a.toml"));
        assert_eq!(std::fs::read_to_string(&board).unwrap(), expected);
    }

    #[test]
    fn a_key_that_systemd_holds_is_not_made_a_second_time() {
        let dir = TempDir::new();
        let config = dir.path().join("cluster.toml");
        let text = "[cluster]\nname = \"edge-a\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [witness]\nbroker = \"mqtt://b\"\nkeys = [ { id = 1, credential = \"witness.key\" } ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n";
        std::fs::write(&config, text).unwrap();
        let failure = keygen(Kind::Witness, None, &config).unwrap_err();
        assert!(failure.message.contains("--out /etc/credstore/witness.key"), "{}", failure.message);
        assert_eq!(palisade_testing::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// The printed line is pasted into the configuration. With an id that another key has, hosts would no longer hear one another.
    #[test]
    fn a_further_key_comes_last_under_an_id_that_none_has() {
        let keys = r#"[ { id = 2, file = "/k" }, { id = 7, credential = "old.key" } ]"#;
        let text = format!(
            "[cluster]\nname = \"edge-a\"\nkeys = {keys}\n\
             [witness]\nbroker = \"mqtt://b\"\nkeys = [ {{ id = 255, file = \"/w\" }}, {{ id = 1, file = \"/v\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7412\"]\n"
        );
        let cluster = Cluster::parse(&text, "x").unwrap();
        let said = |kind: Kind, path: &str| advice(kind, Path::new(path), kind.listed(&cluster));
        let new = said(Kind::Cluster, "/new");
        let line = r#"keys = [ { id = 2, file = "/k" }, { id = 7, credential = "old.key" }, { id = 8, file = "/new" } ]"#;
        assert!(new.contains(line) && new.contains("three rounds"), "{new}");
        let new = said(Kind::Witness, "/new");
        assert!(new.contains(r#"{ id = 1, file = "/v" }, { id = 2, file = "/new" } ]"#), "{new}");
        assert!(new.contains("the witness must get the new list before the hosts"), "{new}");
        let named = said(Kind::Witness, "/w");
        assert!(
            named.contains("already lists this key under [witness]") && !named.contains("keys = "),
            "{named}"
        );
        let first = advice(Kind::Cluster, Path::new("/new"), &[]);
        assert!(first.contains(r#"keys = [ { id = 1, file = "/new" } ]"#), "{first}");
    }
}
