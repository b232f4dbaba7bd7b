//! The engine behind its recorder: the only way for an input to reach the engine, so that none reaches it unrecorded.

use std::ops::Deref;

use palisade_config::ConfigWithText;
use palisade_core::action::EngineAction;
use palisade_core::replay::StepOutcome;
use palisade_core::{Engine, EngineInput};
use palisade_os::time::now_ms;
use palisade_proto::{Time, wire};

use super::{LAYOUT_VERSION, Recorder, SegmentHead};

/// An engine whose inputs are recorded. Read, it is the engine; there is no way to change it but [`Self::handle`].
pub(crate) struct RecordedEngine {
    engine: Engine,
    written: ConfigWithText,
    recorder: Recorder,
}

impl Deref for RecordedEngine {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        &self.engine
    }
}

impl RecordedEngine {
    /// `engine`, under this configuration, from its start on. The recording begins with its first input.
    pub(crate) fn new(engine: Engine, written: ConfigWithText, recorder: Recorder) -> Self {
        Self { engine, written, recorder }
    }

    /// Hands one input to the engine, and to the recorder with what came of it. What is told to whoever asked.
    ///
    /// # Errors
    /// Those of [`Engine::handle_input`].
    pub(crate) fn handle(&mut self, input: EngineInput, now: Time) -> Result<String, String> {
        if self.recorder.wants_segment()
            && let Some(head) = self.head(now)
        {
            self.recorder.begin_segment(&head);
        }
        let peer = if let EngineInput::Heartbeat(heartbeat) = &input {
            Some(heartbeat.from.host.number())
        } else {
            None
        };
        // An input is plain data and always serialises.
        let bytes = postcard::to_allocvec(&input).unwrap_or_default();
        let written =
            if let EngineInput::ConfigReloaded(written) = &input { Some(written.clone()) } else { None };
        let told = self.engine.handle_input(input, now);
        self.recorder.record(now, peer, bytes, &StepOutcome::from_engine(&self.engine));
        if let (Some(written), Ok(_)) = (written, &told) {
            // A segment carries the configuration that it begins under.
            self.written = written;
            self.recorder.request_new_segment();
        }
        told
    }

    /// See [`Engine::poll_action`].
    pub(crate) fn poll_action(&mut self) -> Option<EngineAction> {
        self.engine.poll_action()
    }

    /// The alarm if the recording fails.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.recorder.alarm()
    }

    /// See [`Recorder::close`].
    pub(crate) fn close(self) -> tokio::sync::oneshot::Receiver<()> {
        self.recorder.close()
    }

    fn head(&self, now: Time) -> Option<SegmentHead> {
        let me = self.engine.me();
        Some(SegmentHead {
            layout_version: LAYOUT_VERSION,
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            wire_version: wire::HEARTBEAT_VERSION,
            host: self.engine.cluster().host(me.host).map_or("", |host| host.name.as_str()).to_owned(),
            incarnation: me.id.to_string(),
            unix_ms: now_ms(),
            engine_time_ms: now.0,
            configuration: self.written.text().to_owned(),
            engine_snapshot: postcard::to_allocvec(&self.engine).ok()?,
        })
    }
}
