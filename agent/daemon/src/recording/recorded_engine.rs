//! Wraps the decision engine together with its recorder, so that no input can reach the engine without being
//! passed to the recorder.
//!
//! The recording consists of files called *segments*. Each begins with a *head*, which holds the
//! configuration and a snapshot of the engine.

use std::ops::Deref;

use palisade_config::ConfigWithText;
use palisade_core::action::EngineAction;
use palisade_core::replay::StepOutcome;
use palisade_core::{Engine, EngineInput};
use palisade_os::time::now_ms;
use palisade_proto::{Time, wire};

use super::{LAYOUT_VERSION, Recorder, SegmentHead};

/// An engine whose inputs are recorded. `Deref` gives read access to the engine, and [`Self::handle`] is the
/// only way to give it an input.
pub(crate) struct RecordedEngine {
    engine: Engine,
    config: ConfigWithText,
    recorder: Recorder,
}

impl Deref for RecordedEngine {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        &self.engine
    }
}

impl RecordedEngine {
    /// Wraps `engine`, which was created from `config`. The recording begins with the first input.
    pub(crate) fn new(engine: Engine, config: ConfigWithText, recorder: Recorder) -> Self {
        Self { engine, config, recorder }
    }

    /// Passes an input to the engine, and records the input and its outcome. Returns the engine's reply to
    /// the sender of the input.
    ///
    /// # Errors
    /// Fails if [`Engine::handle_input`] rejects the input.
    pub(crate) fn handle(&mut self, input: EngineInput, now: Time) -> Result<String, String> {
        if self.recorder.wants_segment()
            && let Some(head) = self.segment_head(now)
        {
            self.recorder.begin_segment(&head);
        }
        let peer = if let EngineInput::Heartbeat(heartbeat) = &input {
            Some(heartbeat.from.host.number())
        } else {
            None
        };
        // Serialising cannot fail, because an input is plain data.
        let bytes = postcard::to_vec(&input).unwrap_or_default();
        let new_config =
            if let EngineInput::ConfigReloaded(config) = &input { Some(config.clone()) } else { None };
        let reply = self.engine.handle_input(input, now);
        self.recorder.record(now, peer, bytes, &StepOutcome::from_engine(&self.engine));
        if let Some(config) = new_config
            && reply.is_ok()
        {
            // Start a new segment, so that its head contains the new configuration.
            self.config = config;
            self.recorder.request_new_segment();
        }
        reply
    }

    /// See [`Engine::poll_action`].
    pub(crate) fn poll_action(&mut self) -> Option<EngineAction> {
        self.engine.poll_action()
    }

    /// Returns the text of an alarm while the recording cannot be written.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.recorder.alarm()
    }

    /// See [`Recorder::close`].
    pub(crate) fn close(self) -> tokio::sync::oneshot::Receiver<()> {
        self.recorder.close()
    }

    /// Takes a snapshot of the engine for the beginning of a new segment.
    fn segment_head(&self, now: Time) -> Option<SegmentHead> {
        let me = self.engine.me();
        Some(SegmentHead {
            layout_version: LAYOUT_VERSION,
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            wire_version: wire::HEARTBEAT_VERSION,
            host: self.engine.cluster().host(me.host).map_or("", |host| host.name.as_str()).to_owned(),
            incarnation: me.id.to_string(),
            unix_ms: now_ms(),
            engine_time_ms: now.0,
            configuration: self.config.text().to_owned(),
            engine_snapshot: postcard::to_vec(&self.engine).ok()?,
        })
    }
}
