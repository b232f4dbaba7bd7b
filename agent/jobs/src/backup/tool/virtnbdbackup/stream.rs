//! Reads the files in which virtnbdbackup stores a disk: a raw image, or a stream of frames (`sparsestream/types.py` of the tool). A file
//! counts as intact only after it was read up to its end marker.

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::Path;

use palisade_client::jobs::JobFailureCause;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup::guest::bitmaps::checkpoint_name;
use crate::failure::JobFailure;
use crate::job::JobError;

/// So much data is read at a time.
const PIECE: usize = 1 << 20;
/// The header of a stream has about 400 bytes (SAFE-12).
const HEADER_MAX: u64 = 64 << 10;
/// Follows the header and the data of a frame.
const END: [u8; 2] = *b"\r\n";

/// By this, a file is recognised as unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileChecksum {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// One file of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskLayer {
    pub(super) file_name: String,
    /// The target of its disk.
    pub(super) disk_target: String,
    /// Its place in the chain. The full backup has 0.
    pub(super) chain_position: u32,
    pub(super) is_raw: bool,
}

/// A part of a disk, at an offset.
pub(super) enum DiskExtent<'a> {
    Data(u64, &'a [u8]),
    /// So many bytes of zeros.
    Zeros(u64, u64),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    virtual_size: u64,
    data_size: u64,
    disk_name: String,
    incremental: bool,
    checkpoint_name: String,
    parent_checkpoint: String,
    compressed: serde_json::Value,
    stream_version: u32,
}

/// An open file of the repository.
pub(super) struct LayerReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    hash: Sha256,
    bytes: u64,
    is_raw: bool,
    /// The size of the disk.
    pub(super) disk_bytes: u64,
    /// How much of the disk the file has.
    pub(super) data_bytes: u64,
}

pub(super) fn damage_failure(path: &Path, why: &str) -> JobFailure {
    JobFailure::new(JobFailureCause::Corrupt, format!("{} is damaged: {why}", path.display()))
}

impl<'a> LayerReader<'a> {
    /// Opens any file, such as a raw image.
    pub(super) fn open_raw(path: &'a Path) -> Result<Self, JobFailure> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (size, file) = opened.map_err(|error| damage_failure(path, &error.to_string()))?;
        let (file, hash) = (BufReader::new(file), Sha256::new());
        Ok(Self { path, file, hash, bytes: 0, is_raw: true, disk_bytes: size, data_bytes: size })
    }

    /// Opens a file of a disk, and checks that its header fits its place in the chain.
    pub(super) fn open(path: &'a Path, layer: &DiskLayer) -> Result<Self, JobFailure> {
        let mut reader = Self::open_raw(path)?;
        if layer.is_raw {
            return Ok(reader);
        }
        let (kind, _, length) = reader.frame()?;
        if kind != *b"meta" || length > HEADER_MAX {
            return Err(damage_failure(path, "it does not begin with a header"));
        }
        let mut text = vec![0; length as usize];
        reader.fill(&mut text)?;
        reader.end_of_frame()?;
        let header: Header = serde_json::from_slice(&text)
            .map_err(|error| damage_failure(path, &format!("its header cannot be read: {error}")))?;
        if header.stream_version != 2 || header.compressed != false {
            let path = path.display();
            return Err(format!(
                "{path} is compressed, or has an unknown format. Restore it with virtnbdrestore"
            )
            .into());
        }
        let follows = |parent| {
            header.parent_checkpoint == checkpoint_name(parent)
                && header.checkpoint_name == checkpoint_name(layer.chain_position)
        };
        if header.disk_name != layer.disk_target
            || !layer.chain_position.checked_sub(1).map_or(!header.incremental, follows)
        {
            return Err(damage_failure(path, "its header names another disk, or another place in the chain"));
        }
        Ok(Self { is_raw: false, disk_bytes: header.virtual_size, data_bytes: header.data_size, ..reader })
    }

    /// Hands each piece to `take`, in the order of the disk.
    pub(super) fn read(
        mut self,
        take: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<FileChecksum, JobError> {
        let mut buffer = vec![0; PIECE];
        if self.is_raw {
            self.data(0, self.disk_bytes, &mut buffer, take)?;
        } else {
            self.frames(&mut buffer, take)?;
        }
        if self.file.read(&mut [0]).map_err(|error| damage_failure(self.path, &error.to_string()))? > 0 {
            return Err(damage_failure(self.path, "it goes on behind its end").into());
        }
        let sha256 = hex::encode(self.hash.finalize());
        Ok(FileChecksum { bytes: self.bytes, sha256 })
    }

    fn frames(
        &mut self,
        buffer: &mut [u8],
        take: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let (mut reached, mut data_bytes) = (0, 0);
        // Each round reads a frame, so the file's size is the limit.
        loop {
            let (kind, start, length) = self.frame()?;
            let end = start.checked_add(length).filter(|end| start >= reached && *end <= self.disk_bytes);
            reached = match (&kind, end) {
                (b"stop", _) if data_bytes == self.data_bytes => return Ok(()),
                (b"zero", Some(end)) => take(DiskExtent::Zeros(start, length)).map(|()| end)?,
                (b"data", Some(end)) => {
                    self.data(start, end, buffer, take)?;
                    data_bytes += length;
                    self.end_of_frame().map(|()| end)?
                }
                _ => return Err(self.bad_frame().into()),
            };
        }
    }

    fn data(
        &mut self,
        start: u64,
        end: u64,
        buffer: &mut [u8],
        take: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        for offset in (start..end).step_by(PIECE) {
            let piece = buffer.split_at_mut((end - offset).min(PIECE as u64) as usize).0;
            self.fill(piece)?;
            take(DiskExtent::Data(offset, piece))?;
        }
        Ok(())
    }

    /// Reads a line such as `data 0000000000010000 0000000000020000`.
    fn frame(&mut self) -> Result<([u8; 4], u64, u64), JobFailure> {
        let (mut kind, mut numbers) = ([0; 4], [0; 2 * 17]);
        self.fill(&mut kind)?;
        self.fill(&mut numbers)?;
        self.end_of_frame()?;
        let number =
            |text: &[u8]| u64::from_str_radix(str::from_utf8(text).ok()?.strip_prefix(' ')?, 16).ok();
        let (start, length) = numbers.split_at(17);
        number(start)
            .zip(number(length))
            .map(|(start, length)| (kind, start, length))
            .ok_or_else(|| self.bad_frame())
    }

    fn end_of_frame(&mut self) -> Result<(), JobFailure> {
        let mut end = [0; 2];
        self.fill(&mut end)?;
        if end == END { Ok(()) } else { Err(self.bad_frame()) }
    }

    fn bad_frame(&self) -> JobFailure {
        damage_failure(self.path, &format!("the frame before byte {} is not valid", self.bytes))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), JobFailure> {
        self.file.read_exact(buffer).map_err(|error| match error.kind() == ErrorKind::UnexpectedEof {
            true => damage_failure(self.path, "its end is missing"),
            false => damage_failure(self.path, &error.to_string()),
        })?;
        self.hash.update(&*buffer);
        self.bytes += buffer.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A file of disk `vda` as virtnbdbackup writes it, with a run of one byte at each offset.
    pub(in super::super) fn stream(number: u32, disk_bytes: u64, runs: &[(u64, usize, u8)]) -> Vec<u8> {
        let frame = |kind: &str, start: u64, data: &[u8]| {
            [format!("{kind} {start:016x} {:016x}\r\n", data.len()).as_bytes(), data, &END].concat()
        };
        let header = serde_json::json!({
            "virtualSize": disk_bytes, "dataSize": runs.iter().map(|run| run.1).sum::<usize>(), "diskName": "vda",
            "incremental": number > 0, "checkpointName": checkpoint_name(number), "compressed": false, "streamVersion": 2,
            "parentCheckpoint": number.checked_sub(1).map(checkpoint_name).unwrap_or_default(),
        });
        let mut file = frame("meta", 0, header.to_string().as_bytes());
        file.extend(
            runs.iter().flat_map(|(start, length, byte)| frame("data", *start, &vec![*byte; *length])),
        );
        file.extend(format!("stop {0:016x} {0:016x}\r\n", 0).bytes());
        file
    }

    #[test]
    fn a_stream_is_intact_only_as_a_whole_and_in_its_place() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8], number| {
            std::fs::write(&file, bytes).unwrap();
            let layer = DiskLayer {
                file_name: String::new(),
                disk_target: "vda".to_owned(),
                chain_position: number,
                is_raw: false,
            };
            LayerReader::open(file.path(), &layer).ok()?.read(&mut |_| Ok(())).ok()
        };
        let whole = stream(1, 4096, &[(0, 16, 1), (512, 16, 2)]);
        assert_eq!(read(&whole, 1).unwrap().bytes, whole.len() as u64);
        assert!((0..whole.len()).all(|length| read(&whole[..length], 1).is_none()));
        for (bytes, number, case) in [
            (whole.clone(), 0, "an increment as a full backup"),
            (whole.clone(), 2, "another increment"),
            ([&whole[..], b"x"].concat(), 1, "too long"),
            (stream(1, 4096, &[(4090, 16, 1)]), 1, "beyond the disk"),
            (stream(1, 4096, &[(u64::MAX, 16, 1)]), 1, "beyond all numbers"),
            (stream(1, 4096, &[(512, 16, 1), (0, 16, 1)]), 1, "backwards"),
        ] {
            assert_eq!(read(&bytes, number), None, "{case}");
        }
    }
}
