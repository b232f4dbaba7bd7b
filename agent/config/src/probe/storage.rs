//! `storage`: a small file can be written and synced.

use std::path::PathBuf;

use super::{At, ConfigError, Has, Kind, Setting, digest};
use crate::source::Text;

/// A small file can be written and synced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// The storage of the configuration, if it is one.
    pub storage: Option<String>,
    /// The directory.
    pub path: PathBuf,
}

impl Storage {
    fn of(storage: &crate::Storage) -> Self {
        Self { storage: Some(storage.name.clone()), path: storage.path.clone() }
    }
}

impl Kind for Storage {
    const NAME: &'static str = "storage";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("storage", "storage", "needed without `path`", "\"images\"")
            .means("the [[storage]] to which the probe writes a test file"),
        Setting::new("path", "path", "needed without `storage`", "\"/srv\"")
            .means("the directory to which the probe writes a test file"),
    ];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        match (at.own::<Text>("storage")?, at.own::<Text>("path")?) {
            (Some(storage), None) => {
                Ok(Self::of(
                    at.reference(&storage, "storage", at.has.storages, |storage| storage.name.as_str())?,
                ))
            }
            (None, Some(path)) => Ok(Self { storage: None, path: at.absolute(&path)? }),
            (Some(_), Some(_)) | (None, None) => Err(at.wrong(
                at.common().kind.span(),
                "a probe of kind `storage` needs exactly one of `storage` and `path`",
                "write either `storage` with the name of a [[storage]], or `path` with a directory",
            )),
        }
    }

    fn usual(has: &Has<'_>) -> Vec<Self> {
        has.storages.iter().map(Self::of).collect()
    }

    fn usual_name(&self) -> String {
        self.storage.as_ref().map_or_else(|| Self::NAME.to_owned(), |storage| format!("storage-{storage}"))
    }

    fn storage(&self) -> Option<&str> {
        self.storage.as_deref()
    }

    fn digest(&self) -> String {
        let Self { storage, path } = self;
        digest::fields(
            "Storage",
            &[
                ("storage", digest::optional(storage.as_deref().map(digest::text))),
                ("path", digest::path(path)),
            ],
        )
    }
}
