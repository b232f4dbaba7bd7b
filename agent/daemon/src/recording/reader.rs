//! Reads a segment (one file of a recording) for `palisade replay`.
//!
//! A segment has a *head*, with a snapshot of the engine, followed by one *step* for each input of the
//! engine. If the file is truncated or corrupted, the reader yields all steps before the problem, and then
//! reports it as the segment's [`SegmentEnding`].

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
use super::{LAYOUT_VERSION, MAX_SEGMENT_BYTES, SegmentHead};

/// The reason why a segment cannot be replayed at all.
#[derive(Debug)]
pub enum SegmentReadError {
    /// The file cannot be read.
    Read(io::Error),
    /// The file does not start with the magic bytes of a segment.
    NotASegment,
    /// The head is incomplete or corrupted.
    Head,
    /// The segment has a layout (a version of the serialisation format) that this program cannot read.
    UnsupportedLayout {
        /// The layout version of the segment.
        layout: u32,
    },
    /// This program rejects the recorded configuration.
    Configuration(ConfigError),
    /// The snapshot of the engine cannot be deserialised.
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
                "the recording has layout {layout}, but this version reads only {OLDEST_LAYOUT} to {LAYOUT_VERSION}. Replay it with the version that \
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
    /// The segment has an end marker: the recording continues in the next segment, or the agent has stopped.
    Complete,
    /// The segment has no end marker, because it is still being written, or the agent was killed.
    Unterminated,
    /// The inputs after this segment were lost, because the disk was full or too slow.
    Gap {
        /// The number of lost inputs.
        lost_inputs: u64,
    },
    /// The segment ends in the middle of a frame, typically after a power failure.
    Torn {
        /// The length of the incomplete frame.
        bytes: usize,
    },
    /// A frame is corrupted or cannot be deserialised.
    Damaged {
        /// The offset of that frame in the file.
        offset: usize,
    },
}

impl fmt::Display for SegmentEnding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => f.write_str("complete"),
            Self::Unterminated => f.write_str(
                "the recording has no end marker, because it is still being written or the agent was killed",
            ),
            Self::Gap { lost_inputs } => {
                write!(
                    f,
                    "a gap follows in the recording: {lost_inputs} inputs were not recorded, because the disk was full or slow"
                )
            }
            Self::Torn { bytes } => {
                write!(f, "the recording is incomplete: its last entry was cut off after {bytes} bytes")
            }
            Self::Damaged { offset } => {
                write!(f, "the recording is damaged at byte {offset}. The rest was not replayed")
            }
        }
    }
}

/// An iterator over the steps of a segment.
pub struct SegmentReader {
    head: SegmentHead,
    config: ConfigWithText,
    bytes: Vec<u8>,
    /// The offset of the next frame in `bytes`.
    offset: usize,
    /// The time of the last step on the engine's clock.
    time_ms: u64,
    /// The last heartbeat of each host. A host's next heartbeat may be stored as a diff against this one.
    last_heartbeats: BTreeMap<u8, Vec<u8>>,
    ending: Option<SegmentEnding>,
}

impl fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment").field("head", &self.head).field("at", &self.offset).finish_non_exhaustive()
    }
}

impl SegmentReader {
    /// Reads the segment in `path`.
    ///
    /// # Errors
    /// Fails if the file or its head cannot be read. Problems in later frames are reported by
    /// [`Self::ending`].
    pub fn open(path: &Path) -> Result<Self, SegmentReadError> {
        let mut bytes = Vec::new();
        let file = File::open(path)?;
        file.take(MAX_SEGMENT_BYTES).read_to_end(&mut bytes)?;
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
        let config = ConfigWithText::parse(&head.configuration, "the recorded configuration")?;
        let offset = MAGIC.len() + length;
        let time_ms = head.engine_time_ms;
        Ok(Self { head, config, bytes, offset, time_ms, last_heartbeats: BTreeMap::new(), ending: None })
    }

    /// Returns the offset at which the last step that was read ends.
    pub(super) fn bytes_read(&self) -> usize {
        self.offset
    }

    /// Returns the head of the segment.
    pub fn head(&self) -> &SegmentHead {
        &self.head
    }

    /// Returns the configuration that was in effect when the segment began.
    pub fn config(&self) -> &ConfigWithText {
        &self.config
    }

    /// Restores the engine's state at the beginning of the segment, with `config` as its configuration.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be deserialised.
    pub fn restore_engine(&self, config: &ConfigWithText) -> Result<Engine, SegmentReadError> {
        let mut engine: Engine =
            old_layouts::from_bytes(&self.head.engine_snapshot, self.head.layout_version)
                .map_err(|_| SegmentReadError::Engine)?;
        if self.head.layout_version < old_layouts::POWER_STATES_LAYOUT {
            engine = engine.with_saved_power_states();
        }
        Ok(engine.with_cluster(self.with_implicit_probes(config.clone()).cluster().clone()))
    }

    /// Adds the health probes that earlier releases ran by default, even if they were not configured. Steps
    /// that those releases recorded refer to these probes.
    fn with_implicit_probes(&self, config: ConfigWithText) -> ConfigWithText {
        const FIRST_LAYOUT_WITHOUT_IMPLICIT_PROBES: u32 = 29;
        if self.head.layout_version < FIRST_LAYOUT_WITHOUT_IMPLICIT_PROBES {
            config.with_legacy_probes()
        } else {
            config
        }
    }

    /// Returns how the segment ends. The result is meaningful only after the iterator is exhausted.
    pub fn ending(&self) -> SegmentEnding {
        self.ending.clone().unwrap_or(SegmentEnding::Unterminated)
    }

    fn read_step(&mut self) -> Result<RecordedStep, SegmentEnding> {
        let rest = self.bytes.get(self.offset..).unwrap_or_default();
        let damaged = SegmentEnding::Damaged { offset: self.offset };
        let (body, length) = match frame::parse(rest) {
            ParsedFrame::Frame(body, length) => (body, length),
            ParsedFrame::EndOfData => return Err(SegmentEnding::Unterminated),
            ParsedFrame::Torn => return Err(SegmentEnding::Torn { bytes: rest.len() }),
            ParsedFrame::Damaged => return Err(damaged),
        };
        let (since_previous_ms, stored_input, digest, events) = match postcard::from_bytes(body) {
            Ok(SegmentEntry::Step { since_previous_ms, input, digest, events }) => {
                (since_previous_ms, input, digest, events)
            }
            Ok(SegmentEntry::Gap { lost_inputs }) => return Err(SegmentEnding::Gap { lost_inputs }),
            Ok(SegmentEntry::End) => return Err(SegmentEnding::Complete),
            Err(_) => return Err(damaged),
        };
        let bytes = self.expand_input(stored_input).ok_or_else(|| damaged.clone())?;
        let mut input: EngineInput =
            old_layouts::from_bytes(&bytes, self.head.layout_version).map_err(|_| damaged.clone())?;
        let events: Result<Vec<Event>, _> = events.iter().map(|event| serde_json::from_str(event)).collect();
        let outcome = StepOutcome { digest, events: events.map_err(|_| damaged)? };
        if let EngineInput::ConfigReloaded(config) = &mut input {
            *config = self.with_implicit_probes(config.clone());
        }
        if let EngineInput::Heartbeat(heartbeat) = &input {
            self.last_heartbeats.insert(heartbeat.from.host.number(), bytes);
        }
        self.offset += length;
        self.time_ms = self.time_ms.saturating_add(since_previous_ms);
        // The actions of an older layout were serialised differently, so their digests cannot be compared.
        let ignores_action_digest = self.head.layout_version < LAYOUT_VERSION;
        Ok(RecordedStep { time: Time(self.time_ms), input, outcome, ignores_action_digest })
    }

    /// Returns the complete bytes of an input, or `None` if a stored difference cannot be applied.
    fn expand_input(&self, input: InputBytes) -> Option<Vec<u8>> {
        match input {
            InputBytes::Whole(bytes) => Some(bytes),
            InputBytes::HeartbeatDiff { host, changed_runs } => {
                apply_diff(self.last_heartbeats.get(&host)?, &changed_runs)
            }
        }
    }
}

impl Iterator for SegmentReader {
    type Item = RecordedStep;

    fn next(&mut self) -> Option<RecordedStep> {
        if self.ending.is_some() {
            return None;
        }
        match self.read_step() {
            Ok(step) => Some(step),
            Err(ending) => {
                self.ending = Some(ending);
                None
            }
        }
    }
}
