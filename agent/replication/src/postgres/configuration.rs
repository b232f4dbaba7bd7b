//! Copies the primary's configuration files to its standbys, so that a failover does not change the
//! configuration.
//!
//! The *offer* is the set of configuration files that the primary publishes for its standbys. The primary
//! offers only files with which it could start, and a standby keeps only files with which it could start.
//! Files and lines that belong to Palisade or to a single host are never copied.

mod collect;
mod follower;
mod ledger;
mod local_lines;
mod publisher;
mod replace;
mod sealed_offer;
mod sync_pass;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use palisade_postgres::files::ConfigFileOwnership;

use super::libraries::PreloadLibraries;
use super::upkeep::LocalCluster;
pub(super) use follower::ConfigFollower;
pub(super) use ledger::SyncLedger;
pub(super) use publisher::ConfigPublisher;
pub(super) use replace::describe_replaced_files;
pub(super) use sealed_offer::OFFER_PATH as OFFER_FILE;

/// A standby confirms an offer by setting the `application_name` of its session on the primary to this
/// prefix, followed by the offer's version.
const CONFIRMATION_NAME_PREFIX: &str = "palisade upkeep ";

/// The configuration that the primary publishes. Other releases of Palisade read it too, so a new field needs
/// a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigOffer {
    /// The settings, the certificates, and the other files next to `postgresql.conf`, or `None` if the
    /// primary has no valid ones.
    settings: Option<ConfigFileGroup>,
    /// `pg_hba.conf` and `pg_ident.conf`, or `None` if the primary has no valid ones.
    #[serde(rename = "access")]
    access_rules: Option<ConfigFileGroup>,
    /// The names of the replication slots. They are included so that a new slot creates a new version, which
    /// the standbys have to confirm.
    slots: BTreeSet<String>,
    /// The logical slots that the primary reports as lost, so that the next primary reports them too.
    #[serde(default)]
    lost_slots: BTreeSet<String>,
}

impl ConfigOffer {
    fn groups(&self) -> impl Iterator<Item = &ConfigFileGroup> {
        self.settings.iter().chain(&self.access_rules)
    }
}

/// Files that are validated and applied together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigFileGroup {
    /// The files by path. Relative paths are relative to the data directory.
    files: BTreeMap<PathBuf, OfferedFile>,
    /// The subfolders of the configuration folder. PostgreSQL does not start if an included folder is
    /// missing, even an empty one.
    folders: BTreeSet<PathBuf>,
    preloads: PreloadLibraries,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OfferedFile {
    kind: ConfigFileKind,
    /// The content without the lines that are specific to the primary's host.
    #[serde(with = "sealed_offer::as_base64")]
    content: Vec<u8>,
    mode: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ConfigFileKind {
    /// `postgresql.conf`.
    #[serde(rename = "Main")]
    PostgresqlConf,
    /// `postgresql.auto.conf`.
    #[serde(rename = "Altered")]
    AutoConf,
    /// `pg_hba.conf`.
    Hba,
    /// A certificate or a key. A standby that cannot overwrite its own version of the file keeps using that
    /// version.
    Certificate,
    /// A certificate that belongs to another user and is outside PostgreSQL's folders. A standby compares it,
    /// but never replaces it.
    ForeignCertificate,
    /// A key that belongs to another user and is outside PostgreSQL's folders. The offer omits its content.
    ForeignKey,
    Other,
}

/// Whether this file or folder belongs to Palisade or to a single host.
fn is_host_specific(cluster: &LocalCluster, path: &Path) -> bool {
    let folder = cluster.config_folder();
    let relative_path = path.strip_prefix(&folder).or_else(|_| path.strip_prefix(&cluster.data_folder));
    let relative_path = relative_path.unwrap_or_else(|_| Path::new(path.file_name().unwrap_or_default()));
    ConfigFileOwnership::from_path(relative_path) != ConfigFileOwnership::Shared
}
