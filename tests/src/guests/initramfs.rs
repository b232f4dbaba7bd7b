//! Builds a cpio archive in the "newc" format with extra files for a guest. The archive is appended to the
//! base initramfs, and the kernel unpacks both at boot.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;

const DIRECTORY_MODE: u32 = 0o040_755;
const REGULAR_FILE_MODE: u32 = 0o100_000;

/// The files that a guest gets in addition to the base image.
#[derive(Debug, Default)]
pub struct InitramfsFiles {
    archive: Vec<u8>,
    added_paths: BTreeSet<PathBuf>,
    entry_count: u32,
}

impl InitramfsFiles {
    /// Adds a local program at `path`, together with its shared libraries.
    ///
    /// # Errors
    /// The program or one of its libraries cannot be read.
    pub fn add_program(&mut self, program: &Path, path: &str) -> Result<&mut Self> {
        self.add_file(program, path)?.add_libraries_of(program)
    }

    /// Adds the shared libraries of a local program.
    ///
    /// # Errors
    /// A library is missing or cannot be read.
    pub fn add_libraries_of(&mut self, program: &Path) -> Result<&mut Self> {
        let ldd_output = shell::try_run("ldd", &[&program.display().to_string()])?;
        if ldd_output.text.contains("not a dynamic executable")
            || ldd_output.text.contains("statically linked")
        {
            return Ok(self);
        }
        for library in parse_ldd_output(&ldd_output.text).context(program.display())? {
            self.add_file(Path::new(&library), &library)?;
        }
        Ok(self)
    }

    /// Adds a local file at `path`.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn add_file(&mut self, file: &Path, path: &str) -> Result<&mut Self> {
        let content = fs::read(file).context(file.display())?;
        let mode = fs::metadata(file).context(file.display())?.permissions().mode();
        self.add_content(path, &content, mode & 0o777)
    }

    /// Adds a local folder recursively at the same path, skipping entries whose names are in `excluded`.
    /// Shared objects are added with their libraries.
    ///
    /// # Errors
    /// The folder or one of its files cannot be read.
    pub fn add_tree(&mut self, folder: &Path, excluded: &[&str]) -> Result<&mut Self> {
        for entry in fs::read_dir(folder).context(folder.display())? {
            let entry = entry.context(folder.display())?;
            let path = entry.path();
            let text = path.display().to_string();
            if excluded.iter().any(|name| entry.file_name().to_str() == Some(name)) {
                continue;
            }
            if path.is_dir() {
                self.add_tree(&path, excluded)?;
            } else if path.extension().is_some_and(|extension| extension == "so") {
                self.add_program(&path, &text)?;
            } else {
                self.add_file(&path, &text)?;
            }
        }
        Ok(self)
    }

    /// Adds a file with this content at `path`, unless that path has already been added.
    ///
    /// # Errors
    /// The content is too large for the archive format.
    pub fn add_content(&mut self, path: &str, content: &[u8], mode: u32) -> Result<&mut Self> {
        let path = Path::new(path.trim_start_matches('/'));
        let mut parents: Vec<&Path> =
            path.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty()).collect();
        parents.reverse();
        for directory in parents {
            if self.added_paths.insert(directory.to_owned()) {
                self.append_entry(directory, DIRECTORY_MODE, &[])?;
            }
        }
        if self.added_paths.insert(path.to_owned()) {
            self.append_entry(path, REGULAR_FILE_MODE | mode, content)?;
        }
        Ok(self)
    }

    /// Appends the trailer, and returns the archive.
    pub(super) fn finish(mut self) -> Result<Vec<u8>> {
        self.append_entry(Path::new("TRAILER!!!"), 0, &[])?;
        Ok(self.archive)
    }

    fn append_entry(&mut self, path: &Path, mode: u32, content: &[u8]) -> Result<()> {
        let name = path.to_str().context(format!("{}: a name in UTF-8", path.display()))?;
        let size = u32::try_from(content.len()).context(format!("{name}: its size"))?;
        self.entry_count += 1;
        // The fields are inode, mode, uid, gid, link count, mtime, size, four device numbers, name length
        // including the NUL, and an unused checksum.
        let header = format!(
            "070701{:08x}{mode:08x}{:08x}{:08x}{:08x}{:08x}{size:08x}{:08x}{:08x}{:08x}{:08x}{:08x}{:08x}",
            self.entry_count,
            0,
            0,
            1,
            0,
            0,
            0,
            0,
            0,
            name.len() + 1,
            0
        );
        self.archive.extend(header.bytes());
        self.archive.extend(name.bytes());
        self.archive.push(0);
        self.align();
        self.archive.extend(content);
        self.align();
        Ok(())
    }

    fn align(&mut self) {
        self.archive.resize(self.archive.len().next_multiple_of(4), 0);
    }
}

/// Returns the paths in the output of `ldd`. A line is either `libc.so.6 => /lib/.../libc.so.6 (0x...)` or
/// just the path of the loader.
fn parse_ldd_output(text: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.contains("not found") {
            return Err(LabError::new(format!("ldd: {line}")));
        }
        let file = line.split_once("=> ").map_or(line, |(_, file)| file);
        if let Some(file) = file.split(" (0x").next().filter(|file| file.starts_with('/')) {
            found.push(file.to_owned());
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_has_every_directory_once_and_before_its_files() {
        let mut files = InitramfsFiles::default();
        files
            .add_content("/opt/a/one", b"1", 0o755)
            .unwrap()
            .add_content("/opt/a/two", b"22", 0o644)
            .unwrap();
        files.add_content("/opt/a/two", b"again", 0o644).unwrap();
        let archive = files.finish().unwrap();
        assert_eq!(archive.len() % 4, 0);
        let text = String::from_utf8(archive).unwrap();
        let offsets: Vec<usize> = ["opt\0", "opt/a\0", "opt/a/one\0", "opt/a/two\0", "TRAILER!!!\0"]
            .map(|name| text.find(name).unwrap())
            .into();
        assert!(offsets.is_sorted(), "{offsets:?}");
        assert_eq!(text.matches("070701").count(), 5);
    }

    #[test]
    fn ldd_output_is_parsed_and_a_missing_library_is_an_error() {
        let text = "\tlinux-vdso.so.1 (0x00007ffd)\n\tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f)\n\
                    \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        assert_eq!(
            parse_ldd_output(text).unwrap(),
            ["/lib/x86_64-linux-gnu/libc.so.6", "/lib64/ld-linux-x86-64.so.2"]
        );
        let missing = parse_ldd_output("\tlibsgutils2.so => not found\n").unwrap_err();
        assert!(missing.to_string().contains("libsgutils2.so"));
    }
}
