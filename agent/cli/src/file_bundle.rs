//! The files that one host sends to the others: its configuration, and the files that the configuration names. Pure.

use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

pub(crate) use palisade_config::referenced_files::{
    PUBLIC_MODE, SECRET_MODE, all_secrets, broker_certificates, required_files,
};

/// A new file that every host gets: its path, its mode and its content.
pub(crate) type GeneratedFile = (PathBuf, u32, Zeroizing<Vec<u8>>);

/// One file for another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BundledFile<'a> {
    pub(crate) path: &'a Path,
    pub(crate) mode: u32,
    pub(crate) content: &'a [u8],
}

/// A line with mode, length and path before each content. Nothing of it is left in memory afterwards.
pub(crate) fn pack(files: &[BundledFile<'_>]) -> Zeroizing<Vec<u8>> {
    let heads = files
        .iter()
        .map(|file| format!("{:o} {} {}\n", file.mode, file.content.len(), file.path.display()).into_bytes());
    let heads: Vec<Vec<u8>> = heads.collect();
    let length = heads.iter().map(Vec::len).chain(files.iter().map(|file| file.content.len())).sum();
    // Room for all of it at once: a growing text would leave copies behind.
    let mut parcel = Zeroizing::new(Vec::with_capacity(length));
    for (head, file) in heads.iter().zip(files) {
        parcel.extend_from_slice(head);
        parcel.extend_from_slice(file.content);
    }
    parcel
}

/// Reads the output of [`pack`]. `None`: it did not arrive complete.
pub(crate) fn unpack(mut parcel: &[u8]) -> Option<Vec<BundledFile<'_>>> {
    let mut files = Vec::new();
    while !parcel.is_empty() {
        let end = parcel.iter().position(|byte| *byte == b'\n')?;
        let mut head = std::str::from_utf8(parcel.get(..end)?).ok()?.splitn(3, ' ');
        let mode = u32::from_str_radix(head.next()?, 8).ok()?;
        let length: usize = head.next()?.parse().ok()?;
        let path = Path::new(head.next()?);
        let (content, rest) = parcel.get(end + 1..)?.split_at_checked(length)?;
        if !path.is_absolute() {
            return None;
        }
        files.push(BundledFile { path, mode, content });
        parcel = rest;
    }
    Some(files)
}

/// The files of the keys of the cluster and of the witness that can be read, each with the SHA-256 of its content.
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
    fn a_parcel_arrives_whole_or_not_at_all() {
        let key = BundledFile { path: Path::new("/etc/a key"), mode: SECRET_MODE, content: b"5a\n5a\n" };
        let empty = BundledFile { path: Path::new("/x"), mode: PUBLIC_MODE, content: b"" };
        let parcel = pack(&[key, empty, key]);
        assert_eq!(parcel.capacity(), parcel.len());
        assert_eq!(unpack(&parcel).unwrap(), [key, empty, key]);
        let whole = [pack(&[key]).len(), pack(&[key, empty]).len()];
        for cut in 1..parcel.len() {
            assert_eq!(unpack(&parcel[..cut]).is_some(), whole.contains(&cut), "{cut}");
        }
        assert_eq!(unpack(b"600 1 relative\nx"), None);
    }
}
