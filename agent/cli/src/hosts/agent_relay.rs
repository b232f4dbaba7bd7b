//! Runs one step of a configuration push on another host without SSH. The local agent forwards the request to
//! the remote agent, encrypted with the cluster key.

use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_client::push::{INPUT_CHUNK_BYTES_MAX, PushAnswer, PushRequest, PushTask};
use palisade_client::{AGENT_SOCKET, routes};
use palisade_os::wait;
use ring::rand::{SystemRandom, generate};

/// How long to wait for a step. This is longer than the time limit of the systemd unit in which the remote
/// host runs the step.
const STEP_TIMEOUT: Duration = Duration::from_secs(330);
/// How long polling may keep failing. A reload makes the agent reopen its ports, so a single request may get
/// lost.
const POLL_FAILURE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `palisade` with `arguments` and `input` on `host`, and returns its standard output.
pub(super) fn run(host: &str, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
    let id = generate(&SystemRandom::new()).map_err(|_| "cannot get random bytes from the kernel")?;
    let id = u64::from_le_bytes(id.expose());
    let send_task = |task| {
        routes::push(&PushRequest { id, task })
            .for_host(host)
            .send(Path::new(AGENT_SOCKET))
            .map_err(|error| error.to_string())
    };
    let chunks = (0u64..).step_by(INPUT_CHUNK_BYTES_MAX).zip(input.chunks(INPUT_CHUNK_BYTES_MAX));
    let chunks = chunks.map(|(offset, chunk)| PushTask::StdinChunk(offset, BASE64_STANDARD.encode(chunk)));
    for task in
        chunks.chain([PushTask::Begin(arguments.iter().map(|argument| (*argument).to_owned()).collect())])
    {
        if let PushAnswer::Failed(reason) = send_task(task)? {
            return Err(reason);
        }
    }

    let started_at = Instant::now();
    let mut last_answer_at = Instant::now();
    while started_at.elapsed() < STEP_TIMEOUT {
        wait::pause(POLL_INTERVAL);
        match send_task(PushTask::PollResult) {
            Ok(PushAnswer::Succeeded(output)) => return Ok(output.into_bytes()),
            Ok(PushAnswer::Failed(errors)) => return Err(super::error_lines(&errors).join("; ")),
            Ok(PushAnswer::Pending) => last_answer_at = Instant::now(),
            Err(reason) if last_answer_at.elapsed() > POLL_FAILURE_TIMEOUT => return Err(reason),
            Err(_) => {}
        }
    }
    Err(format!("a step did not finish. Run `journalctl -u 'palisade-push@*'` on {host}"))
}
