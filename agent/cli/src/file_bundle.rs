//! The format for sending the configuration, together with the files that it references, from one host to
//! another.
//!
//! A bundle is a sequence of files. Each consists of a header line, `MODE LENGTH PATH` with the mode in
//! octal, followed by the content.

use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

pub(crate) use palisade_config::referenced_files::{
    PUBLIC_MODE, SECRET_MODE, all_secrets, broker_certificates, required_files,
};

/// The path, mode and content of a file that is to be installed on every host.
pub(crate) type GeneratedFile = (PathBuf, u32, Zeroizing<Vec<u8>>);

/// One file for another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BundledFile<'a> {
    pub(crate) path: &'a Path,
    pub(crate) mode: u32,
    pub(crate) content: &'a [u8],
}

/// Serialises `files` into a buffer that is wiped when dropped, because the files contain secrets.
pub(crate) fn pack(files: &[BundledFile<'_>]) -> Zeroizing<Vec<u8>> {
    let headers = files
        .iter()
        .map(|file| format!("{:o} {} {}\n", file.mode, file.content.len(), file.path.display()).into_bytes());
    let headers: Vec<Vec<u8>> = headers.collect();
    let length = headers.iter().map(Vec::len).chain(files.iter().map(|file| file.content.len())).sum();
    // Allocate once. A reallocation would leave a copy of the secrets in freed memory.
    let mut bundle = Zeroizing::new(Vec::with_capacity(length));
    for (header, file) in headers.iter().zip(files) {
        bundle.extend_from_slice(header);
        bundle.extend_from_slice(file.content);
    }
    bundle
}

/// Parses the output of [`pack`]. Returns `None` if it is truncated or malformed.
pub(crate) fn unpack(mut bundle: &[u8]) -> Option<Vec<BundledFile<'_>>> {
    let mut files = Vec::new();
    while !bundle.is_empty() {
        let end = bundle.iter().position(|byte| *byte == b'\n')?;
        let mut header = std::str::from_utf8(bundle.get(..end)?).ok()?.splitn(3, ' ');
        let mode = u32::from_str_radix(header.next()?, 8).ok()?;
        let length: usize = header.next()?.parse().ok()?;
        let path = Path::new(header.next()?);
        let (content, rest) = bundle.get(end + 1..)?.split_at_checked(length)?;
        if !path.is_absolute() {
            return None;
        }
        files.push(BundledFile { path, mode, content });
        bundle = rest;
    }
    Some(files)
}

/// Returns the path and SHA-256 digest of each readable key file of the cluster and the witness.
pub(crate) fn key_file_digests(cluster: &palisade_config::Cluster) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let read = |key: &palisade_config::KeyRef| {
        let palisade_config::SecretRef::File(path) = &key.secret else { return None };
        let content = Zeroizing::new(std::fs::read(path).ok()?);
        Some((path.clone(), ring::digest::digest(&ring::digest::SHA256, &content).as_ref().to_vec()))
    };
    cluster
        .keys
        .iter()
        .chain(cluster.witness.iter().flat_map(|witness| &witness.keys))
        .filter_map(read)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_truncated_inside_a_file_is_rejected() {
        let key = BundledFile { path: Path::new("/etc/a key"), mode: SECRET_MODE, content: b"5a\n5a\n" };
        let empty = BundledFile { path: Path::new("/x"), mode: PUBLIC_MODE, content: b"" };
        let bundle = pack(&[key, empty, key]);
        assert_eq!(bundle.capacity(), bundle.len());
        assert_eq!(unpack(&bundle).unwrap(), [key, empty, key]);
        let file_boundaries = [pack(&[key]).len(), pack(&[key, empty]).len()];
        for cut in 1..bundle.len() {
            assert_eq!(unpack(&bundle[..cut]).is_some(), file_boundaries.contains(&cut), "{cut}");
        }
        assert_eq!(unpack(b"600 1 relative\nx"), None);
    }
}
