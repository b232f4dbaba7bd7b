//! One configuration: the files of the primary follow it to each standby. The primary offers only files with which it would start, and a
//! standby keeps only those with which it would start. Palisade's own files and lines, and those of a single host, never travel.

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

/// A standby shows the version that it has dealt with as the name of its session on the primary, after these words.
const CONFIRMATION_NAME_PREFIX: &str = "palisade upkeep ";

/// What the primary offers. Another release may read it, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigOffer {
    /// Settings, certificates, and the other files beside `postgresql.conf`. `None`: they are broken on the primary.
    settings: Option<ConfigFileGroup>,
    /// `pg_hba.conf` and `pg_ident.conf`. `None`: they are broken on the primary.
    #[serde(rename = "access")]
    access_rules: Option<ConfigFileGroup>,
    /// The names of the replication slots, so that a standby also confirms a new slot.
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

/// Files that work only together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigFileGroup {
    /// A relative path begins in the data directory.
    files: BTreeMap<PathBuf, OfferedFile>,
    /// The folders below that of `postgresql.conf`. PostgreSQL does not start without one that it includes, even an empty one.
    folders: BTreeSet<PathBuf>,
    preloads: PreloadLibraries,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OfferedFile {
    kind: ConfigFileKind,
    /// Without the lines that do not travel.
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
    /// A certificate or a key. A standby that cannot write it may have one of its own.
    Certificate,
    /// A certificate that belongs to another user, outside PostgreSQL's folders. It is only compared.
    ForeignCertificate,
    /// A key that belongs to another user, outside PostgreSQL's folders. Its content is left out.
    ForeignKey,
    Other,
}

/// Whether this file or folder belongs to Palisade or to a single host.
fn is_host_specific(cluster: &LocalCluster, path: &Path) -> bool {
    let folder = cluster.cluster.config_folder();
    let inside = path.strip_prefix(&folder).or_else(|_| path.strip_prefix(&cluster.data_folder));
    let names = inside.unwrap_or_else(|_| Path::new(path.file_name().unwrap_or_default()));
    ConfigFileOwnership::from_path(names) != ConfigFileOwnership::Shared
}
