//! Reads a segment: its head, its steps one by one, and how it ends. Whatever the bytes are, what stands before the first
//! bad one is given, and the rest is told of.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use palisade_config::{ConfigError, ConfigWithText};
use palisade_core::record::Event;
use palisade_core::replay::{RecordedStep, StepOutcome};
use palisade_core::{Engine, EngineInput};
use palisade_proto::Time;

use super::format::{InputBytes, MAGIC, SegmentEntry, apply_diff};
use super::frame::{self, ParsedFrame};
use super::old_layouts::{self, OLDEST_LAYOUT};
use super::{LAYOUT_VERSION, SEGMENT_BYTES, SegmentHead};

/// A segment that cannot be replayed at all.
#[derive(Debug)]
pub enum SegmentReadError {
    /// The file system's answer.
    Read(io::Error),
    /// It does not begin as a segment does.
    NotASegment,
    /// Its head is torn or was changed.
    Head,
    /// It was made by a program whose engine is laid out otherwise.
    UnsupportedLayout {
        /// The recording's.
        layout: u32,
    },
    /// Its configuration does not check in this program.
    Configuration(ConfigError),
    /// Its engine does not read.
    Engine,
}

impl From<io::Error> for SegmentReadError {
    fn from(error: io::Error) -> Self {
        Self::Read(error)
    }
}

impl From<ConfigError> for SegmentReadError {
    fn from(error: ConfigError) -> Self {
        Self::Configuration(error)
    }
}

impl fmt::Display for SegmentReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read(error) => write!(f, "{error}"),
            Self::NotASegment => f.write_str("the file is not a recording for `palisade replay`"),
            Self::Head => f.write_str("the recording cannot be replayed, because its beginning is damaged"),
            Self::UnsupportedLayout { layout } => write!(
                f,
                "the recording has layout {layout}, and this version reads only {OLDEST_LAYOUT} to {LAYOUT_VERSION}. Replay it with the version that \
                 recorded it"
            ),
            Self::Configuration(error) => {
                write!(
                    f,
                    "this version rejects the recorded configuration, so replay the recording with the version that made it: {error}"
                )
            }
            Self::Engine => f.write_str(
                "this version cannot read the recording. Replay it with the version that recorded it",
            ),
        }
    }
}

impl std::error::Error for SegmentReadError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Read(error) => Some(error),
            Self::Configuration(error) => Some(error),
            Self::NotASegment | Self::Head | Self::UnsupportedLayout { .. } | Self::Engine => None,
        }
    }
}

/// How a segment ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentEnding {
    /// With its last mark: it goes on in the next one, or the process ended.
    Complete,
    /// Without one: it is being written, or the process was killed.
    Unterminated,
    /// Inputs after it were not recorded: the disk did not take them.
    Gap {
        /// How many.
        lost_inputs: u64,
    },
    /// Within a frame: the power went. This many bytes are left over.
    Torn {
        /// How many.
        bytes: usize,
    },
    /// Bytes from this place on were changed or do not read.
    Damaged {
        /// The byte's place in the file.
        at: usize,
    },
}

impl fmt::Display for SegmentEnding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => f.write_str("complete"),
            Self::Unterminated => f.write_str(
                "the recording has no end mark, because it is still being written or the agent was killed",
            ),
            Self::Gap { lost_inputs: lost } => {
                write!(
                    f,
                    "a gap follows in the recording: {lost} inputs were not recorded, because the disk was full or slow"
                )
            }
            Self::Torn { bytes } => {
                write!(f, "the recording is incomplete: its last entry was cut off after {bytes} bytes")
            }
            Self::Damaged { at } => {
                write!(f, "the recording is damaged at byte {at}. The rest was not replayed")
            }
        }
    }
}

/// A segment, from whose steps one after the other is taken.
pub struct SegmentReader {
    head: SegmentHead,
    written: ConfigWithText,
    bytes: Vec<u8>,
    at: usize,
    at_ms: u64,
    heard: BTreeMap<u8, Vec<u8>>,
    ending: Option<SegmentEnding>,
}

impl fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment").field("head", &self.head).field("at", &self.at).finish_non_exhaustive()
    }
}

impl SegmentReader {
    /// Reads the segment in `path`.
    ///
    /// # Errors
    /// Why nothing of it can be replayed.
    pub fn open(path: &Path) -> Result<Self, SegmentReadError> {
        let mut bytes = Vec::new();
        let file = File::open(path)?;
        file.take(SEGMENT_BYTES).read_to_end(&mut bytes)?;
        Self::parse(bytes)
    }

    pub(super) fn parse(bytes: Vec<u8>) -> Result<Self, SegmentReadError> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(SegmentReadError::NotASegment)?;
        let ParsedFrame::Frame(body, length) = frame::parse(rest) else { return Err(SegmentReadError::Head) };
        let (layout, _) = postcard::take_from_bytes::<u32>(body).map_err(|_| SegmentReadError::Head)?;
        if !(OLDEST_LAYOUT..=LAYOUT_VERSION).contains(&layout) {
            return Err(SegmentReadError::UnsupportedLayout { layout });
        }
        let head: SegmentHead = postcard::from_bytes(body).map_err(|_| SegmentReadError::Head)?;
        let written = ConfigWithText::parse(&head.configuration, "the recorded configuration")?;
        let (at, at_ms) = (MAGIC.len() + length, head.engine_time_ms);
        Ok(Self { head, written, bytes, at, at_ms, heard: BTreeMap::new(), ending: None })
    }

    /// How many bytes the steps so far take, with the head.
    pub(super) fn bytes_read(&self) -> usize {
        self.at
    }

    /// Its first frame.
    pub fn head(&self) -> &SegmentHead {
        &self.head
    }

    /// The configuration that it begins under.
    pub fn config(&self) -> &ConfigWithText {
        &self.written
    }

    /// The engine as it stood at the beginning, under `written`.
    ///
    /// # Errors
    /// It does not read.
    pub fn restore_engine(&self, written: &ConfigWithText) -> Result<Engine, SegmentReadError> {
        let mut engine: Engine =
            old_layouts::from_bytes(&self.head.engine_snapshot, self.head.layout_version)
                .map_err(|_| SegmentReadError::Engine)?;
        if self.head.layout_version < old_layouts::POWER_STATES_LAYOUT {
            engine = engine.with_saved_power_states();
        }
        Ok(engine.with_cluster(self.as_recorded(written.clone()).cluster().clone()))
    }

    /// The configuration as the version that has made the recording understood it.
    fn as_recorded(&self, written: ConfigWithText) -> ConfigWithText {
        const WITHOUT_BMC_PROBE: u32 = 29;
        if self.head.layout_version < WITHOUT_BMC_PROBE { written.with_legacy_probes() } else { written }
    }

    /// How it ends, once every step was taken.
    pub fn ending(&self) -> SegmentEnding {
        self.ending.clone().unwrap_or(SegmentEnding::Unterminated)
    }

    fn step(&mut self) -> Result<RecordedStep, SegmentEnding> {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        let damaged = SegmentEnding::Damaged { at: self.at };
        let (body, length) = match frame::parse(rest) {
            ParsedFrame::Frame(body, length) => (body, length),
            ParsedFrame::EndOfData => return Err(SegmentEnding::Unterminated),
            ParsedFrame::Torn => return Err(SegmentEnding::Torn { bytes: rest.len() }),
            ParsedFrame::Damaged => return Err(damaged),
        };
        let (after_ms, said, digest, events) = match postcard::from_bytes(body) {
            Ok(SegmentEntry::Step { since_previous_ms: after_ms, input, digest, events }) => {
                (after_ms, input, digest, events)
            }
            Ok(SegmentEntry::Gap { lost_inputs: lost }) => {
                return Err(SegmentEnding::Gap { lost_inputs: lost });
            }
            Ok(SegmentEntry::End) => return Err(SegmentEnding::Complete),
            Err(_) => return Err(damaged),
        };
        let bytes = match said {
            InputBytes::Whole(bytes) => Some(bytes),
            InputBytes::HeartbeatDiff { host, changed_runs: runs } => {
                self.heard.get(&host).and_then(|old| apply_diff(old, &runs))
            }
        };
        let bytes = bytes.ok_or_else(|| damaged.clone())?;
        let mut input: EngineInput =
            old_layouts::from_bytes(&bytes, self.head.layout_version).map_err(|_| damaged.clone())?;
        let events: Result<Vec<Event>, _> = events.iter().map(|event| serde_json::from_str(event)).collect();
        let outcome = StepOutcome { digest, events: events.map_err(|_| damaged)? };
        if let EngineInput::ConfigReloaded(written) = &mut input {
            *written = self.as_recorded(written.clone());
        }
        if let EngineInput::Heartbeat(heartbeat) = &input {
            self.heard.insert(heartbeat.from.host.number(), bytes);
        }
        self.at += length;
        self.at_ms = self.at_ms.saturating_add(after_ms);
        let records_alone = self.head.layout_version < LAYOUT_VERSION;
        Ok(RecordedStep { time: Time(self.at_ms), input, outcome, compares_records_only: records_alone })
    }
}

impl Iterator for SegmentReader {
    type Item = RecordedStep;

    fn next(&mut self) -> Option<RecordedStep> {
        if self.ending.is_some() {
            return None;
        }
        match self.step() {
            Ok(step) => Some(step),
            Err(ending) => {
                self.ending = Some(ending);
                None
            }
        }
    }
}
