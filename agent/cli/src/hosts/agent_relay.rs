//! Runs a step of a push on another host through the agents, which encrypt it with the cluster key.

use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_client::push::{INPUT_CHUNK_BYTES_MAX, PushAnswer, PushRequest, PushTask};
use palisade_client::{AGENT_SOCKET, routes};
use palisade_os::wait;
use ring::rand::{SystemRandom, generate};

/// Longer than the unit of a step may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(330);
/// A reload opens the agent's ports anew, so one question may stay without an answer.
const SILENT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `arguments` are those of `palisade`. Returns its output, or the reason why it failed.
pub(super) fn run(host: &str, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
    let id = generate(&SystemRandom::new()).map_err(|_| "the kernel provides no random bytes")?;
    let id = u64::from_le_bytes(id.expose());
    let ask = |task| {
        routes::push(&PushRequest { id, task })
            .for_host(host)
            .send(Path::new(AGENT_SOCKET))
            .map_err(|error| error.to_string())
    };
    let pieces = (0u64..).step_by(INPUT_CHUNK_BYTES_MAX).zip(input.chunks(INPUT_CHUNK_BYTES_MAX));
    let pieces = pieces.map(|(from, piece)| PushTask::StdinChunk(from, BASE64_STANDARD.encode(piece)));
    for task in pieces.chain([PushTask::Begin(arguments.iter().map(|word| (*word).to_owned()).collect())]) {
        if let PushAnswer::Failed(why) = ask(task)? {
            return Err(why);
        }
    }
    let (begun, mut answered) = (Instant::now(), Instant::now());
    while begun.elapsed() < STEP_TIMEOUT {
        wait::pause(POLL_INTERVAL);
        match ask(PushTask::PollResult) {
            Ok(PushAnswer::Succeeded(output)) => return Ok(output.into_bytes()),
            Ok(PushAnswer::Failed(errors)) => return Err(super::error_lines(&errors).join("; ")),
            Ok(PushAnswer::Pending) => answered = Instant::now(),
            Err(why) if answered.elapsed() > SILENT => return Err(why),
            Err(_) => {}
        }
    }
    Err(format!("a step has not ended. See `journalctl -u 'palisade-push@*'` on {host}"))
}
