//! `palisade status --watch`: the status as a live screen, plain enough for a serial line or ssh at 80x24. Asks the agent on a thread
//! of its own, so that a host that hangs does not hang the keys. Leaves the terminal as it found it, whatever ends it.

use std::io::{IsTerminal, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};
use palisade_client::status::{Status, WitnessStatus};
use palisade_client::verdict::StatusWithVerdict;
use palisade_client::{routes, sanitize_line};
use palisade_os::time::duration_ms;
use palisade_os::wait;

use crate::agent_socket;
use crate::command::{CommandError, CommandResult, format_ago, format_duration, format_table};
use crate::status_report::{self, describe_desired_state, describe_local_state, describe_placement};
use crate::terminal::{self, truncate};

/// Another screen, so that the operator's own comes back as it was; no cursor to flicker.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
/// The way back.
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// Only what is written over changes: nothing is cleared first, so nothing flickers.
const HOME: &str = "\x1b[H";
const REST_OF_LINE: &str = "\x1b[K";
const REST_OF_SCREEN: &str = "\x1b[J";
/// The smallest screen that is drawn for; on a smaller one the end is missing.
const ROWS_MIN: usize = 6;
/// The verdict, and the first line about the worst problem.
const VERDICT_MIN: usize = 2;

/// The answer of the agent, which a thread of its own asks.
type Asked = Result<Box<StatusWithVerdict>, String>;

pub(super) fn run(socket: &Path, interval: Duration) -> CommandResult {
    if !std::io::stdout().is_terminal() {
        return Err(CommandError::usage(
            "--watch needs a terminal. Without one, run `palisade status` or `palisade status --json`",
        ));
    }
    let failed = |what: &str| {
        let what = what.to_owned();
        move |error: nix::Error| CommandError::failed(format!("{what}: {error}"))
    };
    // Taken as words, before anything is drawn: whichever comes, the terminal is given back first.
    let mut signals = SigSet::empty();
    [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGWINCH]
        .into_iter()
        .for_each(|signal| signals.add(signal));
    signals.thread_block().map_err(failed("signals"))?;
    let words = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(failed("signals"))?;
    let (news, answers) = Asking::begin(socket, interval)?;
    let _screen = Screen::enter();
    let mut watch = Watch { interval, answered: None, silent: None };
    loop {
        draw(&watch.frame(
            terminal::size().unwrap_or((terminal::DEFAULT_COLUMNS, terminal::DEFAULT_ROWS)),
            Instant::now(),
            SystemTime::now(),
        ));
        let keys = std::io::stdin();
        let mut fds =
            vec![PollFd::new(words.as_fd(), PollFlags::POLLIN), PollFd::new(news.as_fd(), PollFlags::POLLIN)];
        if keys.is_terminal() {
            fds.push(PollFd::new(keys.as_fd(), PollFlags::POLLIN));
        }
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(failed("terminal")(error)),
        }
        let pressed = fds.get(2).and_then(PollFd::any).unwrap_or(false);
        while let Ok(Some(word)) = words.read_signal() {
            if i32::try_from(word.ssi_signo).ok() != Some(Signal::SIGWINCH as i32) {
                return Ok(ExitCode::SUCCESS);
            }
        }
        if pressed {
            let mut bytes = [0; 64];
            // A terminal that is gone reads as its end.
            let read = nix::unistd::read(&keys, &mut bytes).unwrap_or(0);
            if read == 0 || bytes.iter().take(read).any(|byte| matches!(byte, b'q' | b'Q')) {
                return Ok(ExitCode::SUCCESS);
            }
        }
        let _ = nix::unistd::read(&news, &mut [0; 64]);
        answers.try_iter().for_each(|asked| watch.take(asked, Instant::now(), SystemTime::now()));
    }
}

/// Asks again and again, and says by a byte in a pipe that there is an answer.
struct Asking;

impl Asking {
    fn begin(socket: &Path, interval: Duration) -> Result<(OwnedFd, mpsc::Receiver<Asked>), CommandError> {
        use nix::fcntl::OFlag;
        let no_thread = |error: String| CommandError::failed(format!("cannot start: {error}"));
        let (news, tell) = nix::unistd::pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
            .map_err(|error| no_thread(error.to_string()))?;
        let (answer, answers) = mpsc::sync_channel(2);
        let socket: PathBuf = socket.to_owned();
        let thread = std::thread::Builder::new().name("ask".into()).spawn(move || {
            loop {
                let asked = Instant::now();
                if answer.send(status(&socket)).is_err() || nix::unistd::write(&tell, b"!").is_err() {
                    return;
                }
                wait::pause(interval.saturating_sub(asked.elapsed()));
            }
        });
        thread.map_err(|error| no_thread(error.to_string()))?;
        Ok((news, answers))
    }
}

fn status(socket: &Path) -> Asked {
    agent_socket::send(socket, &routes::cached_verdict())
        .map(|(judged, _)| Box::new(judged))
        .map_err(|failure| failure.message)
}

/// The terminal as this program needs it, given back when dropped.
struct Screen {
    before: Option<Termios>,
}

impl Screen {
    fn enter() -> Self {
        let input = std::io::stdin();
        let before = tcgetattr(&input).ok();
        if let Some(before) = &before {
            let mut keys = before.clone();
            // Keys come at once and are not shown; Ctrl-C stays a signal.
            keys.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
            let single = [(SpecialCharacterIndices::VMIN, 1), (SpecialCharacterIndices::VTIME, 0)];
            for (index, value) in single {
                if let Some(slot) = keys.control_chars.get_mut(index as usize) {
                    *slot = value;
                }
            }
            let _ = tcsetattr(&input, SetArg::TCSANOW, &keys);
        }
        put(ENTER);
        Self { before }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        put(LEAVE);
        if let Some(before) = &self.before {
            let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, before);
        }
    }
}

/// At once, so that no half of a frame is ever seen.
fn put(text: &str) {
    let mut output = std::io::stdout();
    // A terminal that is gone is seen at the next key.
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

fn draw(lines: &[String]) {
    let mut text = String::from(HOME);
    for (at, line) in lines.iter().enumerate() {
        text.push_str(if at == 0 { "" } else { "\r\n" });
        text.push_str(line);
        text.push_str(REST_OF_LINE);
    }
    text.push_str(REST_OF_SCREEN);
    put(&text);
}

/// The last known state, and since when there is no newer one.
struct Watch {
    interval: Duration,
    /// The last status, and when it came.
    answered: Option<(Box<StatusWithVerdict>, SystemTime)>,
    /// Since when the agent has not answered, and why.
    silent: Option<(Instant, SystemTime, String)>,
}

impl Watch {
    fn take(&mut self, asked: Asked, now: Instant, wall: SystemTime) {
        match (asked, &mut self.silent) {
            (Ok(judged), _) => (self.answered, self.silent) = (Some((judged, wall)), None),
            (Err(why), Some((_, _, last))) => *last = why,
            (Err(why), None) => self.silent = Some((now, wall, why)),
        }
    }

    /// The screen's lines, as many as it has rows, none longer than it is wide.
    fn frame(&self, (columns, rows): (usize, usize), now: Instant, wall: SystemTime) -> Vec<String> {
        let rows = rows.max(ROWS_MIN);
        let mut lines = Vec::new();
        let foot = self.foot(now, wall);
        match &self.answered {
            Some((judged, _)) => {
                let StatusWithVerdict { verdict, status } = &**judged;
                let most = (rows.saturating_sub(foot.len()) / 3).max(VERDICT_MIN);
                let told = match self.silent {
                    Some(_) => vec![format!("Unknown. The last verdict was: {}", verdict.title)],
                    None => status_report::verdict_lines(status, verdict, wall, most),
                };
                lines.extend(shortened(told, most, "more problems"));
                let restores = palisade_client::running_restores::in_cluster(status);
                let restores = restores.iter().map(crate::running_restores::describe).collect();
                lines.extend(shortened(restores, most, "more restores"));
                lines.push(String::new());
                lines.extend(head(status));
            }
            None => lines.push("waiting for the agent's answer".to_owned()),
        }
        let room = rows.saturating_sub(lines.len() + foot.len());
        if let Some((judged, _)) = &self.answered {
            lines.extend(body(&judged.status, room));
        }
        lines.truncate(rows.saturating_sub(foot.len()));
        lines.resize(rows.saturating_sub(foot.len()), String::new());
        lines.extend(foot);
        lines.iter().map(|line| truncate(&sanitize_line(line), columns)).collect()
    }

    fn foot(&self, now: Instant, wall: SystemTime) -> Vec<String> {
        let every = format!(
            "{} UTC, refreshed every {}; q quits",
            time(wall),
            format_duration(duration_ms(self.interval))
        );
        let Some((since, said, why)) = &self.silent else { return vec![every] };
        let old = match &self.answered {
            Some((_, at)) => format!("; last answer at {}", time(*at)),
            None => String::new(),
        };
        let lasts = format_duration(duration_ms(now.saturating_duration_since(*since)));
        let what = format!("THE AGENT HAS NOT ANSWERED since {} ({lasts}){old}", time(*said));
        vec![what, why.clone(), every]
    }
}

/// `14:03:22`.
fn time(at: SystemTime) -> String {
    let text = humantime::format_rfc3339_seconds(at).to_string();
    text.get(11..19).unwrap_or_default().to_owned()
}

fn head(status: &Status) -> Vec<String> {
    let quorate = if status.quorate { "quorate" } else { "NOT quorate" };
    let admitted = if status.admitted { "" } else { ", NOT a member" };
    let coordinator = status.coordinator.as_deref().unwrap_or("none");
    let with = if status.view.is_empty() { "none".to_owned() } else { status.view.join(", ") };
    vec![
        format!(
            "{} seen by {}: {quorate}{admitted}; coordinator {coordinator}; {}",
            status.cluster,
            status.host,
            witness(&status.witness)
        ),
        format!("connected hosts: {with} ({} hosts count towards the quorum)", status.electorate.len()),
        String::new(),
    ]
}

fn witness(witness: &WitnessStatus) -> String {
    match (witness.configured, witness.answered_ago_ms) {
        (false, _) => "no witness".to_owned(),
        (true, Some(age)) => format!("witness {} ago", format_duration(age)),
        (true, None) if witness.is_silent() => "NO ANSWER from the witness".to_owned(),
        (true, None) => "witness not asked yet".to_owned(),
    }
}

/// The lines for a screen with `room` rows, which hosts, workloads and fence paths share.
fn body(status: &Status, room: usize) -> Vec<String> {
    let parts = [hosts(status), workloads(status), paths(status)];
    let mut left = room;
    let mut lines = Vec::new();
    for (at, part) in parts.iter().enumerate() {
        // Each may take its share, and what those before it left.
        let share = left / (parts.len() - at);
        let wanted = part.len() + 1;
        let after: usize = parts.iter().skip(at + 1).map(|part| part.len() + 1).sum();
        let allowed = share.max(left.saturating_sub(after)).min(wanted);
        if part.len() < 2 || allowed < 3 {
            continue;
        }
        let mut told = shortened(part.clone(), allowed - 1, "more");
        told.push(String::new());
        left -= told.len().min(left);
        lines.extend(told);
    }
    lines
}

/// At most so many lines; the last one says how many are not there.
fn shortened(mut lines: Vec<String>, most: usize, what: &str) -> Vec<String> {
    if lines.len() > most {
        let missing = lines.len() - most.saturating_sub(1);
        lines.truncate(most.saturating_sub(1));
        lines.push(format!("... and {missing} {what}"));
    }
    lines
}

fn rows(rows: &[Vec<String>]) -> Vec<String> {
    format_table(rows).lines().map(str::to_owned).collect()
}

fn hosts(status: &Status) -> Vec<String> {
    let mut all = vec![["HOST", "STATE", "LAST SEEN", "HEALTH"].map(str::to_owned).to_vec()];
    all.extend(status.hosts.iter().map(|host| {
        let heard =
            if host.name == status.host { "this host".to_owned() } else { format_ago(host.heard_ago_ms) };
        vec![
            host.name.clone(),
            status_report::describe_host_state(host),
            heard,
            host.health.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        ]
    }));
    rows(&all)
}

fn workloads(status: &Status) -> Vec<String> {
    let mut all = vec![["WORKLOAD", "DESIRED", "RUNS ON", "THIS HOST"].map(str::to_owned).to_vec()];
    all.extend(status.workloads.iter().map(|workload| {
        vec![
            workload.name.clone(),
            describe_desired_state(workload),
            describe_placement(status, workload),
            describe_local_state(workload),
        ]
    }));
    rows(&all)
}

/// Those that do not work come first.
fn paths(status: &Status) -> Vec<String> {
    let mut all = vec![["DEVICE", "FENCES", "LAST WORKED", "ERROR"].map(str::to_owned).to_vec()];
    let mut paths: Vec<_> = status.fence_paths.iter().collect();
    paths.sort_by_key(|path| (path.error.is_none(), path.verified_ago_ms.is_some()));
    all.extend(paths.into_iter().map(status_report::fence_path_row));
    rows(&all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_os::time::from_unix_ms;

    fn watch(hosts: usize, alarms: usize) -> Watch {
        let names: Vec<String> = (0..hosts).map(|at| format!("hypervisor-{at}")).collect();
        let host = |(id, name): (usize, &String)| serde_json::json!({ "name": name, "id": id, "state": "member", "incarnation": null, "heard_ms": 7, "health": null });
        let path = |name: &String| {
            let error = (name == "hypervisor-1").then_some("no answer");
            serde_json::json!({ "device": format!("bmc-{name}"), "fences": name, "proven_ms": 1, "error": error })
        };
        let workload = |(id, name): (usize, &String)| serde_json::json!({ "name": format!("db-{id}"), "id": id + 1, "desired": "running", "on": [name], "here": "stopped" });
        let status = serde_json::from_value(serde_json::json!({
            "cluster": "edge-7", "host": "hypervisor-0", "incarnation": "", "admitted": true, "quorate": true, "found": null,
            "coordinator": "hypervisor-0", "view": names, "electorate": names, "dead": [],
            "hosts": names.iter().enumerate().map(host).collect::<Vec<_>>(),
            "workloads": names.iter().enumerate().map(workload).collect::<Vec<_>>(),
            "witness": { "configured": true, "proven_ms": 300, "granting": true },
            "fence_paths": names.iter().map(path).collect::<Vec<_>>(), "not_armed": [],
            "journal": { "ok": true, "error": null },
            "alarms": (0..alarms).map(|at| format!("thing {at} \u{1b}[2J is wrong")).collect::<Vec<_>>(),
        }));
        let status: Status = status.unwrap();
        let judged = Box::new(StatusWithVerdict {
            verdict: palisade_client::verdict::ClusterVerdict::from_status(&status),
            status,
        });
        Watch {
            interval: Duration::from_secs(1),
            answered: Some((judged, SystemTime::UNIX_EPOCH)),
            silent: None,
        }
    }

    #[test]
    fn a_frame_fills_its_screen_exactly_and_what_is_wrong_is_on_it() {
        for (columns, rows) in [(80, 24), (40, 10), (132, 60), (32, 6)] {
            for hosts in [2, 3, 8, 32] {
                for alarms in [0, 1, 40] {
                    let frame =
                        watch(hosts, alarms).frame((columns, rows), Instant::now(), SystemTime::UNIX_EPOCH);
                    assert_eq!(frame.len(), rows, "{hosts} hosts, {alarms} alarms");
                    assert!(frame.iter().all(|line| line.chars().count() <= columns), "{frame:?}");
                    assert!(
                        frame.iter().all(|line| !line.contains('\u{1b}')),
                        "nothing that a terminal obeys"
                    );
                    assert_eq!(
                        frame.iter().any(|line| line.contains("ALARM") || line.contains("problems")),
                        alarms > 0
                    );
                }
            }
        }
        let frame = watch(3, 1).frame((80, 24), Instant::now(), SystemTime::UNIX_EPOCH);
        assert!(frame[0].starts_with("Alarm: thing 0"), "{frame:?}");
        assert_eq!(
            frame[3],
            "edge-7 seen by hypervisor-0: quorate; coordinator hypervisor-0; witness 300 ms ~"
        );
        let all = frame.join("\n");
        for part in [
            "hypervisor-2  member",
            "db-2",
            "bmc-hypervisor-1  hypervisor-1  1 ms ago     no answer",
            "thing 0",
        ] {
            assert!(all.contains(part), "{part}\n{all}");
        }
        assert!(frame[23].ends_with("UTC, refreshed every 1.0 s; q quits"), "{all}");
    }

    #[test]
    fn an_agent_that_does_not_answer_is_said_with_its_time_until_it_answers() {
        let mut watch = watch(2, 0);
        let began = Instant::now();
        let at = |seconds| {
            let since = Duration::from_secs(seconds);
            (began + since, from_unix_ms(duration_ms(since)))
        };
        let take = |watch: &mut Watch, asked, (now, wall)| watch.take(asked, now, wall);
        let frame = |watch: &Watch, (now, wall)| watch.frame((80, 24), now, wall).join("\n");
        take(&mut watch, Err("no agent runs on this host".to_owned()), at(60));
        take(&mut watch, Err("it hangs".to_owned()), at(90));
        let told = frame(&watch, at(99));
        assert!(
            told.contains("THE AGENT HAS NOT ANSWERED since 00:01:00 (39.0 s); last answer at 00:00:00"),
            "{told}"
        );
        assert!(told.contains("it hangs\n00:01:39 UTC") && told.contains("hypervisor-1"), "{told}");
        let known = watch.answered.take().unwrap().0;
        assert!(frame(&watch, at(99)).starts_with("waiting for the agent's answer"));
        take(&mut watch, Ok(known), at(100));
        assert!(!frame(&watch, at(101)).contains("HAS NOT ANSWERED"));
    }
}
