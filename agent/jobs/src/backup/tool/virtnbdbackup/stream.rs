//! Reads the files in which virtnbdbackup stores a disk, and computes their checksums.
//!
//! Each such file is a *layer*: a full backup, or an increment on top of the previous layer. It is either a
//! raw image or a stream of *frames* (see `sparsestream/types.py` in virtnbdbackup). A stream has a `meta`
//! frame with a JSON header, then `data` and `zero` frames, and a final `stop` frame. It counts as intact
//! only after it has been read to its end.

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::Path;

use palisade_client::jobs::JobFailureCause;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup::guest::bitmaps::checkpoint_name;
use crate::failure::JobFailure;
use crate::job::JobError;

/// The amount of data that is read at a time.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// SAFE-12: limits the memory used for the JSON header, which normally has about 400 bytes.
const MAX_HEADER_BYTES: u64 = 64 << 10;
/// The length of a number in a frame's first line: a space and 16 hexadecimal digits.
const FRAME_NUMBER_BYTES: usize = 17;
/// Ends both the first line and the data of a frame.
const TERMINATOR: [u8; 2] = *b"\r\n";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileChecksum {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// The file that holds one backup's data for one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskLayer {
    pub(super) file_name: String,
    /// The device name of the disk, such as `vda`.
    pub(super) disk_target: String,
    /// Zero for the full backup.
    pub(super) chain_position: u32,
    pub(super) is_raw: bool,
}

/// A contiguous part of a disk.
pub(super) enum DiskExtent<'a> {
    Data { offset: u64, data: &'a [u8] },
    Zeros { offset: u64, length: u64 },
}

/// The first line of a frame, such as `data 0000000000010000 0000000000020000`.
struct Frame {
    kind: [u8; 4],
    start: u64,
    length: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StreamHeader {
    virtual_size: u64,
    data_size: u64,
    disk_name: String,
    incremental: bool,
    checkpoint_name: String,
    parent_checkpoint: String,
    compressed: serde_json::Value,
    stream_version: u32,
}

impl StreamHeader {
    fn matches(&self, layer: &DiskLayer) -> bool {
        let has_expected_position = match layer.chain_position.checked_sub(1) {
            Some(parent) => {
                self.parent_checkpoint == checkpoint_name(parent)
                    && self.checkpoint_name == checkpoint_name(layer.chain_position)
            }
            None => !self.incremental,
        };
        self.disk_name == layer.disk_target && has_expected_position
    }
}

/// Reads a file of the repository from start to end.
pub(super) struct LayerReader<'a> {
    path: &'a Path,
    file: BufReader<File>,
    hash: Sha256,
    bytes_read: u64,
    is_raw: bool,
    /// The size of the disk.
    pub(super) disk_bytes: u64,
    /// How much of the disk's data the file contains.
    pub(super) data_bytes: u64,
}

pub(super) fn damage_failure(path: &Path, reason: &str) -> JobFailure {
    JobFailure::new(JobFailureCause::Corrupt, format!("{} is damaged: {reason}", path.display()))
}

impl<'a> LayerReader<'a> {
    /// Opens a file without interpreting its content.
    pub(super) fn open_raw(path: &'a Path) -> Result<Self, JobFailure> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (size, file) = opened.map_err(|error| damage_failure(path, &error.to_string()))?;
        Ok(Self {
            path,
            file: BufReader::new(file),
            hash: Sha256::new(),
            bytes_read: 0,
            is_raw: true,
            disk_bytes: size,
            data_bytes: size,
        })
    }

    /// Opens a layer, and checks that its header matches its position in the chain.
    pub(super) fn open(path: &'a Path, layer: &DiskLayer) -> Result<Self, JobFailure> {
        let mut reader = Self::open_raw(path)?;
        if layer.is_raw {
            return Ok(reader);
        }

        let Frame { kind, length, .. } = reader.read_frame()?;
        if kind != *b"meta" || length > MAX_HEADER_BYTES {
            return Err(damage_failure(path, "it does not begin with a header"));
        }
        let mut text = vec![0; length as usize];
        reader.read_exact(&mut text)?;
        reader.read_terminator()?;
        let header: StreamHeader = serde_json::from_slice(&text)
            .map_err(|error| damage_failure(path, &format!("its header cannot be read: {error}")))?;

        if header.stream_version != 2 || header.compressed != false {
            let path = path.display();
            return Err(format!(
                "{path} is compressed, or has an unknown format. Restore it with virtnbdrestore"
            )
            .into());
        }
        if !header.matches(layer) {
            return Err(damage_failure(
                path,
                "its header refers to a different disk or position in the chain",
            ));
        }
        Ok(Self { is_raw: false, disk_bytes: header.virtual_size, data_bytes: header.data_size, ..reader })
    }

    /// Reads the whole file, and passes its extents to `on_extent` in ascending order of their offsets.
    pub(super) fn read(
        mut self,
        on_extent: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<FileChecksum, JobError> {
        let mut buffer = vec![0; CHUNK_BYTES];
        if self.is_raw {
            self.read_data(0, self.disk_bytes, &mut buffer, on_extent)?;
        } else {
            self.read_frames(&mut buffer, on_extent)?;
        }
        if self.file.read(&mut [0]).map_err(|error| damage_failure(self.path, &error.to_string()))? > 0 {
            return Err(damage_failure(self.path, "it has data after its end marker").into());
        }
        let sha256 = hex::encode(self.hash.finalize());
        Ok(FileChecksum { bytes: self.bytes_read, sha256 })
    }

    fn read_frames(
        &mut self,
        buffer: &mut [u8],
        on_extent: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let mut previous_end = 0;
        let mut data_bytes = 0;
        // Each iteration consumes a frame, so the size of the file bounds this loop.
        loop {
            let Frame { kind, start, length } = self.read_frame()?;
            if kind == *b"stop" && data_bytes == self.data_bytes {
                return Ok(());
            }
            let end = match start.checked_add(length) {
                Some(end) if start >= previous_end && end <= self.disk_bytes => end,
                Some(_) | None => return Err(self.bad_frame().into()),
            };

            match &kind {
                b"zero" => on_extent(DiskExtent::Zeros { offset: start, length })?,
                b"data" => {
                    self.read_data(start, end, buffer, on_extent)?;
                    data_bytes += length;
                    self.read_terminator()?;
                }
                _ => return Err(self.bad_frame().into()),
            }
            previous_end = end;
        }
    }

    fn read_data(
        &mut self,
        start: u64,
        end: u64,
        buffer: &mut [u8],
        on_extent: &mut dyn FnMut(DiskExtent<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        for offset in (start..end).step_by(CHUNK_BYTES) {
            let chunk = buffer.split_at_mut((end - offset).min(CHUNK_BYTES as u64) as usize).0;
            self.read_exact(chunk)?;
            on_extent(DiskExtent::Data { offset, data: chunk })?;
        }
        Ok(())
    }

    fn read_frame(&mut self) -> Result<Frame, JobFailure> {
        let mut kind = [0; 4];
        let mut numbers = [0; 2 * FRAME_NUMBER_BYTES];
        self.read_exact(&mut kind)?;
        self.read_exact(&mut numbers)?;
        self.read_terminator()?;

        let parse_number =
            |text: &[u8]| u64::from_str_radix(str::from_utf8(text).ok()?.strip_prefix(' ')?, 16).ok();
        let (start, length) = numbers.split_at(FRAME_NUMBER_BYTES);
        match (parse_number(start), parse_number(length)) {
            (Some(start), Some(length)) => Ok(Frame { kind, start, length }),
            _ => Err(self.bad_frame()),
        }
    }

    fn read_terminator(&mut self) -> Result<(), JobFailure> {
        let mut end = [0; 2];
        self.read_exact(&mut end)?;
        if end == TERMINATOR { Ok(()) } else { Err(self.bad_frame()) }
    }

    fn bad_frame(&self) -> JobFailure {
        damage_failure(self.path, &format!("the frame before byte {} is not valid", self.bytes_read))
    }

    fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), JobFailure> {
        self.file.read_exact(buffer).map_err(|error| {
            if error.kind() == ErrorKind::UnexpectedEof {
                damage_failure(self.path, "its end is missing")
            } else {
                damage_failure(self.path, &error.to_string())
            }
        })?;
        self.hash.update(&*buffer);
        self.bytes_read += buffer.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a stream for the disk `vda`. Each run is an offset, a length and the byte to fill it with.
    pub(in super::super) fn build_stream(number: u32, disk_bytes: u64, runs: &[(u64, usize, u8)]) -> Vec<u8> {
        let frame = |kind: &str, start: u64, data: &[u8]| {
            [format!("{kind} {start:016x} {:016x}\r\n", data.len()).as_bytes(), data, &TERMINATOR].concat()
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
    fn a_stream_is_rejected_if_it_is_truncated_malformed_or_in_the_wrong_position() {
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
        let whole = build_stream(1, 4096, &[(0, 16, 1), (512, 16, 2)]);
        assert_eq!(read(&whole, 1).unwrap().bytes, whole.len() as u64);
        assert!((0..whole.len()).all(|length| read(&whole[..length], 1).is_none()));
        for (bytes, number, case) in [
            (whole.clone(), 0, "an increment as a full backup"),
            (whole.clone(), 2, "another increment"),
            ([&whole[..], b"x"].concat(), 1, "too long"),
            (build_stream(1, 4096, &[(4090, 16, 1)]), 1, "beyond the disk"),
            (build_stream(1, 4096, &[(u64::MAX, 16, 1)]), 1, "beyond all numbers"),
            (build_stream(1, 4096, &[(512, 16, 1), (0, 16, 1)]), 1, "backwards"),
        ] {
            assert_eq!(read(&bytes, number), None, "{case}");
        }
    }
}
