//! Detects that `cluster.toml` has changed while a command was running.
//!
//! A command reads the file, may then wait for a long time at a prompt, and finally pushes its edited copy.
//! That push would silently undo any other push in between. Every push replaces the file on all hosts, so
//! checking the local file is enough.

use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use palisade_os::sync;

use crate::command::CommandError;

/// The text that this command has loaded last, until it pushes. A command connects to the hosts only after it
/// has loaded the file that names them, and another push can arrive in between.
static LOADED_TEXT: Mutex<Option<String>> = Mutex::new(None);

/// The text of the local `cluster.toml` on which this command's next push is based.
pub(crate) struct ConfigBase {
    path: PathBuf,
    /// `None` if the file could not be read.
    text: Mutex<Option<String>>,
}

impl ConfigBase {
    /// Records that this command has loaded `text` from the file.
    pub(crate) fn note_loaded(text: &str) {
        *sync::lock(&LOADED_TEXT) = Some(text.to_owned());
    }

    /// Takes the text that this command has loaded, or otherwise the present text of the file at `path`.
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let text = sync::lock(&LOADED_TEXT).clone().or_else(|| fs::read(&path).ok().as_deref().map(decode));
        Self { path, text: Mutex::new(text) }
    }

    /// Fails if another command or an editor has changed the file.
    pub(crate) fn check_unchanged(&self) -> Result<(), CommandError> {
        if fs::read(&self.path).ok().as_deref().map(decode) == *sync::lock(&self.text) {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "{} has changed since this command read it, for example through another push. Check the file, then run the same command again",
            self.path.display()
        )))
    }

    /// Records that this command has pushed `content`.
    pub(super) fn advance_to(&self, content: &[u8]) {
        *sync::lock(&self.text) = Some(decode(content));
        *sync::lock(&LOADED_TEXT) = None;
    }
}

/// Returns the text of a file as it is loaded, without a byte order mark.
fn decode(content: &[u8]) -> String {
    let text = String::from_utf8_lossy(content);
    text.strip_prefix('\u{feff}').unwrap_or(&text).to_owned()
}

#[cfg(test)]
mod tests {
    use palisade_agent::testing::TempDir;

    use super::*;

    #[test]
    fn a_push_between_loading_and_connecting_is_detected() {
        let dir = TempDir::new();
        let path = dir.path().join("cluster.toml");
        fs::write(&path, "\u{feff}loaded").unwrap();
        ConfigBase::note_loaded("loaded");
        assert!(ConfigBase::new(&path).check_unchanged().is_ok());

        fs::write(&path, "pushed by another command").unwrap();
        let base = ConfigBase::new(&path);
        assert!(base.check_unchanged().is_err());

        fs::write(&path, "own push").unwrap();
        base.advance_to(b"own push");
        assert!(base.check_unchanged().is_ok());
        assert!(ConfigBase::new(&path).check_unchanged().is_ok());
    }
}
