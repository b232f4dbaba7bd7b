//! The probe kind `storage`, which checks that a small file can be written and synced to a storage or
//! directory.

use std::path::PathBuf;

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeTargets, Setting, digest};
use crate::config_reader::SpannedText;

/// Writes and syncs a small test file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// The name of the `[[storage]]` to test. `None` if the probe was configured with a path.
    pub storage: Option<String>,
    /// The directory for the test file.
    pub path: PathBuf,
}

impl Storage {
    fn for_storage(storage: &crate::Storage) -> Self {
        Self { storage: Some(storage.name.clone()), path: storage.path.clone() }
    }
}

impl ProbeDefinition for Storage {
    const NAME: &'static str = "storage";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("storage", "storage", "needed without `path`", "\"images\"")
            .with_description("the [[storage]] for the test file"),
        Setting::new("path", "path", "needed without `storage`", "\"/srv\"")
            .with_description("the directory for the test file"),
    ];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        match (
            context.optional_setting::<SpannedText>("storage")?,
            context.optional_setting::<SpannedText>("path")?,
        ) {
            (Some(storage), None) => Ok(Self::for_storage(context.resolve_name(
                &storage,
                "storage",
                context.targets.storages,
                |storage| storage.name.as_str(),
            )?)),
            (None, Some(path)) => Ok(Self { storage: None, path: context.read_absolute_path(&path)? }),
            (Some(_), Some(_)) | (None, None) => Err(context.probe_error(
                context.common().kind.span(),
                "a probe of kind `storage` needs exactly one of `storage` and `path`",
                "write either `storage` with the name of a [[storage]], or `path` with a directory",
            )),
        }
    }

    fn default_probes(targets: &ProbeTargets<'_>) -> Vec<Self> {
        targets.storages.iter().map(Self::for_storage).collect()
    }

    fn default_name(&self) -> String {
        self.storage.as_ref().map_or_else(|| Self::NAME.to_owned(), |storage| format!("storage-{storage}"))
    }

    fn storage(&self) -> Option<&str> {
        self.storage.as_deref()
    }

    fn digest_text(&self) -> String {
        let Self { storage, path } = self;
        digest::format_struct(
            "Storage",
            &[
                ("storage", digest::format_option(storage.as_deref().map(digest::format_string))),
                ("path", digest::format_path(path)),
            ],
        )
    }
}
