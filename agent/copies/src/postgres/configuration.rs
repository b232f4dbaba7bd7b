//! One configuration: the files of the primary follow it to each standby. The primary offers only files with which it would start, and a
//! standby keeps only those with which it would start. Palisade's own files and lines, and those of a single host, never travel.

mod collect;
mod follower;
mod ledger;
mod own_lines;
mod pass;
mod publisher;
mod replace;
mod sealed;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use palisade_postgres::files::ConfigFileOwnership;

use super::libraries::Preloads;
use super::upkeep::Instance;
pub(super) use follower::Follower;
pub(super) use ledger::Ledger;
pub(super) use publisher::Publisher;
pub(super) use replace::replaced_files;
pub(super) use sealed::PATH as OFFER_FILE;

/// A standby shows the version that it has dealt with as the name of its session on the primary, after these words.
const CONFIRMS: &str = "palisade upkeep ";

/// What the primary offers. Another release may read it, so a new field needs a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    /// Settings, certificates, and the other files beside `postgresql.conf`. `None`: they are broken on the primary.
    settings: Option<Group>,
    /// `pg_hba.conf` and `pg_ident.conf`. `None`: they are broken on the primary.
    access: Option<Group>,
    /// The names of the replication slots, so that a standby also confirms a new slot.
    slots: BTreeSet<String>,
    /// The logical slots that the primary reports as lost, so that the next primary reports them too.
    #[serde(default)]
    lost_slots: BTreeSet<String>,
}

impl Offer {
    fn groups(&self) -> impl Iterator<Item = &Group> {
        self.settings.iter().chain(&self.access)
    }
}

/// Files that work only together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Group {
    /// A relative path begins in the data directory.
    files: BTreeMap<PathBuf, File>,
    /// The folders below that of `postgresql.conf`. PostgreSQL does not start without one that it includes, even an empty one.
    folders: BTreeSet<PathBuf>,
    preloads: Preloads,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct File {
    kind: Kind,
    /// Without the lines that do not travel.
    #[serde(with = "sealed::as_base64")]
    content: Vec<u8>,
    mode: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    /// `postgresql.conf`.
    Main,
    /// `postgresql.auto.conf`.
    Altered,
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
fn stays_on_host(site: &Instance, path: &Path) -> bool {
    let folder = site.cluster.config_folder();
    let inside = path.strip_prefix(&folder).or_else(|_| path.strip_prefix(&site.data));
    let names = inside.unwrap_or_else(|_| Path::new(path.file_name().unwrap_or_default()));
    ConfigFileOwnership::from_path(names) != ConfigFileOwnership::Shared
}
