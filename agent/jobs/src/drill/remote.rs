//! Clients on a machine outside the cluster. ssh starts `palisade-jobs clients` there, which reads its questions in one line of JSON, and
//! prints the new attempts of all clients in one line every 50 ms. It ends with its standard input.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use palisade_os::sync::lock;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use super::attempts::ClientAttempts;
use super::client::{self, SharedAttempts};
use super::client_check::ClientCheck;

const EVERY: Duration = Duration::from_millis(50);
/// Older news do not tell how the services are now.
const FRESH: Duration = Duration::from_secs(1);
/// The longest line in either direction (SAFE-12).
const LINE_MAX: u64 = 1 << 20;

/// The time on the other machine in ms, and the attempts that each client has ended since the last line.
type News = (u64, Vec<Vec<(u64, Option<u64>)>>);

/// The connection, which ends when this is dropped.
pub(super) struct RemoteClients {
    machine: String,
    ssh: Option<Child>,
    /// When the last line was written, or why no line comes.
    heard: Arc<Mutex<Result<Instant, String>>>,
}

impl RemoteClients {
    pub(super) fn start(
        machine: &str,
        questions: &BTreeMap<usize, ClientCheck>,
        all: Weak<SharedAttempts>,
    ) -> Self {
        let mut ssh = Command::new("ssh");
        ssh.args([
            "-T",
            "-o",
            "BatchMode=yes",
            "-o",
            "ConnectTimeout=5",
            "--",
            machine,
            "palisade-jobs",
            "clients",
        ]);
        let mut ssh = ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let heard = Arc::new(Mutex::new(Err(ssh
            .as_ref()
            .map_or_else(ToString::to_string, |_| "no answer".to_owned()))));
        if let Ok(Child { stdin: Some(input), stdout, stderr, .. }) = &mut ssh
            && let Some((output, errors)) = stdout.take().zip(stderr.take())
        {
            // An ssh that has ended says why.
            drop(writeln!(input, "{}", serde_json::json!(questions)));
            let heard = Arc::clone(&heard);
            std::thread::spawn(move || {
                listen(output, &all, &heard);
                let mut why = String::new();
                drop(errors.take(LINE_MAX).read_to_string(&mut why));
                *lock(&heard) = Err(format!("ssh has ended: {}", why.lines().last().unwrap_or_default()));
            });
        }
        Self { machine: machine.to_owned(), ssh: ssh.ok(), heard }
    }

    pub(super) fn problem(&self) -> Option<String> {
        let why = match &*lock(&self.heard) {
            Ok(at) if at.elapsed() < FRESH => return None,
            Ok(_) => "their answers are late".to_owned(),
            Err(why) => why.clone(),
        };
        let machine = &self.machine;
        Some(format!(
            "the clients on {machine} do not report ({why}). Check that root can run `ssh {machine} which palisade-jobs`"
        ))
    }
}

impl Drop for RemoteClients {
    fn drop(&mut self) {
        if let Some(mut ssh) = self.ssh.take() {
            drop((ssh.kill(), ssh.wait()));
        }
    }
}

fn listen(output: impl Read, all: &Weak<SharedAttempts>, heard: &Mutex<Result<Instant, String>>) {
    let (mut output, mut line, mut began) = (BufReader::new(output), String::new(), None::<Instant>);
    while output.by_ref().take(LINE_MAX).read_line(&mut line).is_ok_and(|length| length > 0) {
        // A login script may print something too.
        let Ok((at_ms, news)) = serde_json::from_str::<News>(&std::mem::take(&mut line)) else { continue };
        let Some(all) = all.upgrade() else { return };
        lock(&all).iter_mut().zip(news).for_each(|(attempts, new)| attempts.start_and_answer_ms.extend(new));
        // The quickest line tells best when the clock of the other machine began.
        let at = Duration::from_millis(at_ms);
        began = began.into_iter().chain(Instant::now().checked_sub(at)).min();
        *lock(heard) = began
            .and_then(|began| began.checked_add(at))
            .ok_or_else(|| "their clock is not valid".to_owned());
    }
}

/// `palisade-jobs clients`.
pub(crate) fn serve() -> Result<(), String> {
    let mut line = String::new();
    std::io::stdin().lock().take(LINE_MAX).read_line(&mut line).map_err(|error| error.to_string())?;
    let questions: BTreeMap<u16, ClientCheck> = serde_json::from_str(&line).map_err(|error| {
        format!("the questions are not valid: {error}. Install the same version of palisade as on the hosts")
    })?;
    let count = questions.keys().last().map_or(0, |last| usize::from(*last) + 1);
    let (all, begun) = (Arc::new(Mutex::new(vec![ClientAttempts::default(); count])), Instant::now());
    client::spawn_clients(
        questions.into_iter().map(|(of, question)| (of.into(), question)).collect(),
        None,
        &all,
    );
    let input = std::thread::spawn(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
    while !input.is_finished() {
        let new =
            lock(&all).iter_mut().map(|attempts| std::mem::take(&mut attempts.start_and_answer_ms)).collect();
        let news: News = (duration_ms(begun.elapsed()), new);
        writeln!(std::io::stdout(), "{}", serde_json::json!(news)).map_err(|error| error.to_string())?;
        wait::pause(EVERY);
    }
    Ok(())
}
