//! Loads `cluster.toml`, and explains the usual problems with the file: a wrong encoding, a missing file, or
//! the unedited example from the package.

pub mod accepted;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use palisade_config::{Cluster, ConfigWithText};

use crate::secret;

/// The default path of the cluster's configuration.
pub const CONFIG_PATH: &str = "/etc/palisade/cluster.toml";
/// Advice for a host that has no configuration yet.
pub const NO_CLUSTER_HINT: &str = "To set up a cluster, run `palisade init NAME HOST...` on one of its hosts. To add this host to an existing \
     cluster, run `palisade host add HOST` on a host of that cluster";

/// The line that identifies the example configuration from the package.
const EXAMPLE_MARKER: &str = "name = \"EDIT THIS FILE\"";
/// The maximum number of bytes to read. This is above the parser's size limit, so a file that gets truncated
/// here is always rejected as too large.
const MAX_READ_BYTES: u64 = 4 << 20;

/// Reads and checks a configuration.
///
/// # Errors
/// A message that gives the location of the problem, and how to fix it.
pub fn load(path: &Path) -> Result<Cluster, String> {
    Cluster::parse(&read_text(path)?, &path.display().to_string()).map_err(|error| error.to_string())
}

/// Reads and checks a configuration, and keeps its text.
///
/// # Errors
/// As for [`load`].
pub fn load_with_text(path: &Path) -> Result<ConfigWithText, String> {
    ConfigWithText::parse(&read_text(path)?, &path.display().to_string()).map_err(|error| error.to_string())
}

/// Whether this configuration is still the example that the package installs.
#[must_use]
pub fn is_example(config: &str) -> bool {
    config.contains(EXAMPLE_MARKER) && !config.lines().any(|line| line.trim_start().starts_with("[["))
}

/// Reads the text of a configuration.
///
/// # Errors
/// The file cannot be read, is not valid UTF-8, or is still the example. The message says how to fix it.
pub fn read_text(path: &Path) -> Result<String, String> {
    let name = path.display();
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_READ_BYTES).read_to_end(&mut bytes));
    read.map_err(|error| {
        if error.kind() == io::ErrorKind::NotFound && path == Path::new(CONFIG_PATH) {
            return format!("{name} does not exist, so this host has no cluster yet. {NO_CLUSTER_HINT}");
        }
        let hint = secret::read_error_hint(&error, "Give the path of the cluster's configuration file");
        format!("{name}: {error}. {hint}")
    })?;
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        return Err(format!("{name}: the file is in UTF-16. Save it as UTF-8"));
    }
    match String::from_utf8(bytes) {
        Ok(text) if is_example(&text) => Err(format!(
            "{name} is still the example, with the name EDIT THIS FILE, so this host has no cluster yet. {NO_CLUSTER_HINT}. You can also complete the file by hand"
        )),
        // Some editors begin a file with a byte order mark.
        Ok(text) => Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text)),
        Err(error) => {
            let valid_prefix = error.as_bytes().get(..error.utf8_error().valid_up_to()).unwrap_or_default();
            let line = 1 + valid_prefix.iter().filter(|byte| **byte == b'\n').count();
            Err(format!("{name}:{line}: this line has a character that is not UTF-8. Save the file as UTF-8"))
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn byte_order_mark_is_stripped_and_unusable_files_are_explained() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("cluster.toml");
        let write_and_read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            read_text(&path).map_err(|error| error.replace(&*path.to_string_lossy(), "PATH"))
        };
        assert_eq!(write_and_read(b"\xef\xbb\xbf[cluster]\r\n").unwrap(), "[cluster]\r\n");
        assert_eq!(
            write_and_read(b"\xff\xfe[\0").unwrap_err(),
            "PATH: the file is in UTF-16. Save it as UTF-8"
        );
        let latin = write_and_read(b"[cluster]\n# B\xfcro\n").unwrap_err();
        assert_eq!(latin, "PATH:2: this line has a character that is not UTF-8. Save the file as UTF-8");
        let example = write_and_read(b"[cluster]\nname = \"EDIT THIS FILE\"\n").unwrap_err();
        assert!(example.contains("run `palisade init NAME HOST...`"), "{example}");
    }
}
