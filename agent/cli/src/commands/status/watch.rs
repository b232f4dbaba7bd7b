//! `palisade status --watch`: a live view of the status that fits 80x24 and works over a serial line.
//!
//! A background thread polls the agent, so the view still reacts to keys when the agent hangs. The main
//! thread waits for answers, keys and signals, and redraws after each. Signals are read from a signalfd, so
//! that the terminal is restored before the program exits.

use std::io::{IsTerminal, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use nix::fcntl::OFlag;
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

/// Switches to the alternate screen, which preserves the operator's own screen, and hides the cursor.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
/// Undoes [`ENTER_SCREEN`].
const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
/// Moves the cursor to the top left. Each frame overwrites the previous one, because clearing the screen
/// first would flicker.
const CURSOR_HOME: &str = "\x1b[H";
const CLEAR_TO_END_OF_LINE: &str = "\x1b[K";
const CLEAR_TO_END_OF_SCREEN: &str = "\x1b[J";
/// Frames have at least this many rows, even on a smaller terminal.
const MIN_ROWS: usize = 6;
/// The minimum height of the verdict (the summary at the top of the view): its title, and one line about the
/// worst problem.
const MIN_VERDICT_LINES: usize = 2;

/// The agent's status, or the reason why the agent did not answer.
type AgentAnswer = Result<Box<StatusWithVerdict>, String>;

pub(super) fn run(socket: &Path, interval: Duration) -> CommandResult {
    if !std::io::stdout().is_terminal() {
        return Err(CommandError::usage(
            "--watch needs a terminal. Without one, run `palisade status` or `palisade status --json`",
        ));
    }
    // Block the signals before changing the terminal, so that no signal can end the program while the
    // terminal is changed.
    let signals = block_signals().map_err(|error| system_error("signals", error))?;
    let (wakeup_pipe, answers) = spawn_poller(socket, interval)?;
    let _screen = Screen::enter();

    let mut watch = Watch { interval, last_answer: None, outage: None };
    loop {
        let size = terminal::size().unwrap_or((terminal::DEFAULT_COLUMNS, terminal::DEFAULT_ROWS));
        draw(&watch.frame(size, Instant::now(), SystemTime::now()));

        let stdin = std::io::stdin();
        let mut fds = vec![
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(wakeup_pipe.as_fd(), PollFlags::POLLIN),
        ];
        if stdin.is_terminal() {
            fds.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
        }
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(system_error("terminal", error)),
        }
        let has_input = fds.get(2).and_then(PollFd::any).unwrap_or(false);
        if read_exit_signal(&signals) || (has_input && read_quit_key(&stdin)) {
            return Ok(ExitCode::SUCCESS);
        }

        let _ = nix::unistd::read(&wakeup_pipe, &mut [0; 64]);
        for answer in answers.try_iter() {
            watch.update(answer, Instant::now(), SystemTime::now());
        }
    }
}

fn system_error(context: &str, error: nix::Error) -> CommandError {
    CommandError::failed(format!("{context}: {error}"))
}

/// Blocks the termination signals and the resize signal, and returns a descriptor from which they can be
/// read.
fn block_signals() -> nix::Result<SignalFd> {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGWINCH] {
        signals.add(signal);
    }
    signals.thread_block()?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

/// Reads the pending signals. Returns true if there is one other than `SIGWINCH`, which only needs a redraw.
fn read_exit_signal(signals: &SignalFd) -> bool {
    while let Ok(Some(signal)) = signals.read_signal() {
        if i32::try_from(signal.ssi_signo).ok() != Some(Signal::SIGWINCH as i32) {
            return true;
        }
    }
    false
}

/// Reads the pending keys. Returns true if the operator pressed `q`, or if the terminal has been closed.
fn read_quit_key(stdin: &std::io::Stdin) -> bool {
    let mut bytes = [0; 64];
    let length = nix::unistd::read(stdin, &mut bytes).unwrap_or(0);
    length == 0 || bytes.iter().take(length).any(|byte| matches!(byte, b'q' | b'Q'))
}

/// Starts a thread that polls the agent. Returns a pipe that becomes readable after each answer, and the
/// channel with the answers.
fn spawn_poller(
    socket: &Path,
    interval: Duration,
) -> Result<(OwnedFd, mpsc::Receiver<AgentAnswer>), CommandError> {
    let start_error = |error: String| CommandError::failed(format!("cannot start: {error}"));
    let (wakeup_reader, wakeup_writer) = nix::unistd::pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .map_err(|error| start_error(error.to_string()))?;
    let (answer_sender, answers) = mpsc::sync_channel(2);
    let socket: PathBuf = socket.to_owned();
    let thread = std::thread::Builder::new().name("ask".into()).spawn(move || {
        loop {
            let asked_at = Instant::now();
            if answer_sender.send(query_agent(&socket)).is_err()
                || nix::unistd::write(&wakeup_writer, b"!").is_err()
            {
                return;
            }
            wait::pause(interval.saturating_sub(asked_at.elapsed()));
        }
    });
    thread.map_err(|error| start_error(error.to_string()))?;
    Ok((wakeup_reader, answers))
}

fn query_agent(socket: &Path) -> AgentAnswer {
    agent_socket::send(socket, &routes::cached_verdict())
        .map(|(answer, _)| Box::new(answer))
        .map_err(|error| error.message)
}

/// A guard that switches the terminal to the alternate screen and to unbuffered input, and restores it when
/// dropped.
struct Screen {
    original_settings: Option<Termios>,
}

impl Screen {
    fn enter() -> Self {
        let input = std::io::stdin();
        let original_settings = tcgetattr(&input).ok();
        if let Some(original_settings) = &original_settings {
            let mut settings = original_settings.clone();
            // Deliver keys at once and without echo. Ctrl-C still sends a signal.
            settings.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
            let read_single_bytes = [(SpecialCharacterIndices::VMIN, 1), (SpecialCharacterIndices::VTIME, 0)];
            for (index, value) in read_single_bytes {
                if let Some(slot) = settings.control_chars.get_mut(index as usize) {
                    *slot = value;
                }
            }
            let _ = tcsetattr(&input, SetArg::TCSANOW, &settings);
        }
        write_to_terminal(ENTER_SCREEN);
        Self { original_settings }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        write_to_terminal(LEAVE_SCREEN);
        if let Some(original_settings) = &self.original_settings {
            let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, original_settings);
        }
    }
}

/// Writes `text` in one piece, so that a partial frame is never visible.
fn write_to_terminal(text: &str) {
    let mut output = std::io::stdout();
    // A closed terminal is detected when the main loop reads from it.
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

fn draw(lines: &[String]) {
    let mut text = String::from(CURSOR_HOME);
    for (index, line) in lines.iter().enumerate() {
        text.push_str(if index == 0 { "" } else { "\r\n" });
        text.push_str(line);
        text.push_str(CLEAR_TO_END_OF_LINE);
    }
    text.push_str(CLEAR_TO_END_OF_SCREEN);
    write_to_terminal(&text);
}

/// The state of the live view.
struct Watch {
    interval: Duration,
    /// The last status, and the time at which it arrived.
    last_answer: Option<(Box<StatusWithVerdict>, SystemTime)>,
    outage: Option<AgentOutage>,
}

/// A period in which the agent has not answered.
struct AgentOutage {
    since: Instant,
    since_wall_time: SystemTime,
    last_error: String,
}

impl Watch {
    fn update(&mut self, answer: AgentAnswer, now: Instant, wall_time: SystemTime) {
        match answer {
            Ok(status) => {
                self.last_answer = Some((status, wall_time));
                self.outage = None;
            }
            Err(error) => match &mut self.outage {
                Some(outage) => outage.last_error = error,
                None => {
                    self.outage =
                        Some(AgentOutage { since: now, since_wall_time: wall_time, last_error: error })
                }
            },
        }
    }

    /// Renders one frame. The result has one line for each row, and no line is wider than the screen.
    fn frame(&self, (columns, rows): (usize, usize), now: Instant, wall_time: SystemTime) -> Vec<String> {
        let footer = self.footer(now, wall_time);
        let content_rows = rows.max(MIN_ROWS).saturating_sub(footer.len());

        let mut lines = Vec::new();
        match &self.last_answer {
            Some((answer, _)) => {
                let StatusWithVerdict { verdict, status } = &**answer;
                let max_lines = (content_rows / 3).max(MIN_VERDICT_LINES);
                let verdict_lines = match self.outage {
                    Some(_) => vec![format!("Unknown. The last verdict was: {}", verdict.title)],
                    None => status_report::verdict_lines(status, verdict, wall_time, max_lines),
                };
                let verdict_lines = limit_lines(verdict_lines, max_lines, "more problems");
                // A cause often ends its line, so long lines are cut only if the tables need the room.
                let wrapped: Vec<String> =
                    verdict_lines.iter().flat_map(|line| wrap_indented(line, columns)).collect();
                lines.extend(if wrapped.len() <= content_rows / 2 { wrapped } else { verdict_lines });
                let restores = palisade_client::running_restores::in_cluster(status);
                let restores = restores.iter().map(crate::running_restores::describe).collect();
                lines.extend(limit_lines(restores, max_lines, "more restores"));
                lines.push(String::new());
                lines.extend(quorum_summary(status));
                lines.extend(render_tables(status, content_rows.saturating_sub(lines.len())));
            }
            None => lines.push("waiting for the agent's answer".to_owned()),
        }

        lines.resize(content_rows, String::new());
        lines.extend(footer);
        lines.iter().map(|line| truncate(&sanitize_line(line), columns)).collect()
    }

    fn footer(&self, now: Instant, wall_time: SystemTime) -> Vec<String> {
        let refresh_line = format!(
            "{} UTC, refreshed every {}; q quits",
            format_time_of_day(wall_time),
            format_duration(duration_ms(self.interval))
        );
        let Some(outage) = &self.outage else { return vec![refresh_line] };
        let last_answer = match &self.last_answer {
            Some((_, answered_at)) => format!("; last answer at {}", format_time_of_day(*answered_at)),
            None => String::new(),
        };
        let duration = format_duration(duration_ms(now.saturating_duration_since(outage.since)));
        let outage_line = format!(
            "THE AGENT HAS NOT ANSWERED since {} ({duration}){last_answer}",
            format_time_of_day(outage.since_wall_time)
        );
        vec![outage_line, outage.last_error.clone(), refresh_line]
    }
}

/// Breaks `line` into lines that fit into `columns`. All but the first are indented.
fn wrap_indented(line: &str, columns: usize) -> Vec<String> {
    const CONTINUATION_INDENT: &str = "    ";
    let text = line.trim_start();
    let mut indent = line.strip_suffix(text).unwrap_or_default();
    let mut lines = Vec::new();
    for part in terminal::wrap(text, columns.saturating_sub(CONTINUATION_INDENT.len())) {
        lines.push(format!("{indent}{part}"));
        indent = CONTINUATION_INDENT;
    }
    lines
}

/// Formats a time as `14:03:22`, in UTC.
fn format_time_of_day(wall_time: SystemTime) -> String {
    let text = humantime::format_rfc3339_seconds(wall_time).to_string();
    text.get(11..19).unwrap_or_default().to_owned()
}

fn quorum_summary(status: &Status) -> Vec<String> {
    let quorate = if status.quorate { "quorate" } else { "NOT quorate" };
    let admitted = if status.admitted { "" } else { ", NOT a member" };
    let coordinator = status.coordinator.as_deref().unwrap_or("none");
    let connected = if status.view.is_empty() { "none".to_owned() } else { status.view.join(", ") };
    vec![
        format!(
            "{} seen by {}: {quorate}{admitted}; coordinator {coordinator}; {}",
            status.cluster,
            status.host,
            describe_witness(&status.witness)
        ),
        format!("connected hosts: {connected} ({})", crate::status_report::describe_voters(status)),
        String::new(),
    ]
}

fn describe_witness(witness: &WitnessStatus) -> String {
    match (witness.configured, witness.answered_ago_ms) {
        (false, _) => "no witness".to_owned(),
        (true, Some(age)) => format!("witness {} ago", format_duration(age)),
        (true, None) if witness.is_silent() => "NO ANSWER from the witness".to_owned(),
        (true, None) => "witness not asked yet".to_owned(),
    }
}

/// Renders the tables of hosts, workloads and fence devices into at most `available_rows` rows.
fn render_tables(status: &Status, available_rows: usize) -> Vec<String> {
    let tables = [host_table(status), workload_table(status), fence_device_table(status)];
    let mut free_rows = available_rows;
    let mut lines = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        // A table gets an equal share of the free rows, or more if the later tables need less than their
        // shares. Each table is followed by an empty line.
        let equal_share = free_rows / (tables.len() - index);
        let needed_by_later_tables: usize = tables.iter().skip(index + 1).map(|table| table.len() + 1).sum();
        let allowed_rows =
            equal_share.max(free_rows.saturating_sub(needed_by_later_tables)).min(table.len() + 1);
        let has_only_heading = table.len() < 2;
        if has_only_heading || allowed_rows < 3 {
            continue;
        }
        let mut table_lines = limit_lines(table.clone(), allowed_rows - 1, "more");
        table_lines.push(String::new());
        free_rows = free_rows.saturating_sub(table_lines.len());
        lines.extend(table_lines);
    }
    lines
}

/// Cuts `lines` down to `max_lines`. The last line then says how many were omitted.
fn limit_lines(mut lines: Vec<String>, max_lines: usize, label: &str) -> Vec<String> {
    if lines.len() > max_lines {
        let omitted = lines.len() - max_lines.saturating_sub(1);
        lines.truncate(max_lines.saturating_sub(1));
        lines.push(format!("... and {omitted} {label}"));
    }
    lines
}

fn table_lines(rows: &[Vec<String>]) -> Vec<String> {
    format_table(rows).lines().map(str::to_owned).collect()
}

fn host_table(status: &Status) -> Vec<String> {
    let mut rows = vec![["HOST", "STATE", "LAST SEEN", "HEALTH"].map(str::to_owned).to_vec()];
    rows.extend(status.hosts.iter().map(|host| {
        let last_seen =
            if host.name == status.host { "this host".to_owned() } else { format_ago(host.heard_ago_ms) };
        vec![
            host.name.clone(),
            status_report::describe_host_state(host),
            last_seen,
            host.health.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
        ]
    }));
    table_lines(&rows)
}

fn workload_table(status: &Status) -> Vec<String> {
    let mut rows = vec![["WORKLOAD", "DESIRED", "RUNS ON", "THIS HOST"].map(str::to_owned).to_vec()];
    rows.extend(status.workloads.iter().map(|workload| {
        vec![
            workload.name.clone(),
            describe_desired_state(workload),
            describe_placement(status, workload),
            describe_local_state(workload),
        ]
    }));
    table_lines(&rows)
}

/// Lists the fence devices, with the failing ones first so that they are not cut off.
fn fence_device_table(status: &Status) -> Vec<String> {
    let mut rows = vec![["DEVICE", "FENCES", "LAST WORKED", "ERROR"].map(str::to_owned).to_vec()];
    let mut paths: Vec<_> = status.fence_paths.iter().collect();
    paths.sort_by_key(|path| (path.error.is_none(), path.verified_ago_ms.is_some()));
    rows.extend(paths.into_iter().map(status_report::fence_path_row));
    table_lines(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use palisade_os::time::from_unix_ms;

    fn sample_watch(host_count: usize, alarm_count: usize) -> Watch {
        let names: Vec<String> = (0..host_count).map(|index| format!("hypervisor-{index}")).collect();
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
            "alarms": (0..alarm_count).map(|index| format!("thing {index} \u{1b}[2J is wrong")).collect::<Vec<_>>(),
        }));
        let status: Status = status.unwrap();
        let answer = Box::new(StatusWithVerdict {
            verdict: palisade_client::verdict::ClusterVerdict::from_status(&status),
            status,
        });
        Watch {
            interval: Duration::from_secs(1),
            last_answer: Some((answer, SystemTime::UNIX_EPOCH)),
            outage: None,
        }
    }

    #[test]
    fn frame_fits_the_screen_and_shows_the_problems() {
        for (columns, rows) in [(80, 24), (40, 10), (132, 60), (32, 6)] {
            for hosts in [2, 3, 8, 32] {
                for alarms in [0, 1, 40] {
                    let frame = sample_watch(hosts, alarms).frame(
                        (columns, rows),
                        Instant::now(),
                        SystemTime::UNIX_EPOCH,
                    );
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
        let frame = sample_watch(3, 1).frame((80, 24), Instant::now(), SystemTime::UNIX_EPOCH);
        assert!(frame[0].starts_with("Alarm: thing 0"), "{frame:?}");
        assert_eq!(
            frame[3],
            "edge-7 seen by hypervisor-0: quorate; coordinator hypervisor-0; witness 300 ms ~"
        );
        let screen = frame.join("\n");
        for part in [
            "hypervisor-2  member",
            "db-2",
            "bmc-hypervisor-1  hypervisor-1  1 ms ago     no answer",
            "thing 0",
        ] {
            assert!(screen.contains(part), "{part}\n{screen}");
        }
        assert!(frame[23].ends_with("UTC, refreshed every 1.0 s; q quits"), "{screen}");
    }

    #[test]
    fn a_long_problem_is_wrapped_if_there_is_room() {
        let mut watch = sample_watch(3, 1);
        let (answer, _) = watch.last_answer.as_mut().unwrap();
        answer.verdict.problems[0].description = format!("{}the cause", "some words ".repeat(10));
        let frame = watch.frame((80, 24), Instant::now(), SystemTime::UNIX_EPOCH);
        assert!(frame[2].starts_with("    ") && frame[2].ends_with("the cause"), "{frame:?}");
    }

    #[test]
    fn agent_outage_is_shown_until_the_agent_answers() {
        let mut watch = sample_watch(2, 0);
        let started_at = Instant::now();
        let at = |seconds| {
            let elapsed = Duration::from_secs(seconds);
            (started_at + elapsed, from_unix_ms(duration_ms(elapsed)))
        };
        let update = |watch: &mut Watch, answer, (now, wall_time)| watch.update(answer, now, wall_time);
        let frame = |watch: &Watch, (now, wall_time)| watch.frame((80, 24), now, wall_time).join("\n");
        update(&mut watch, Err("no agent runs on this host".to_owned()), at(60));
        update(&mut watch, Err("it hangs".to_owned()), at(90));
        let screen = frame(&watch, at(99));
        assert!(
            screen.contains("THE AGENT HAS NOT ANSWERED since 00:01:00 (39.0 s); last answer at 00:00:00"),
            "{screen}"
        );
        assert!(screen.contains("it hangs\n00:01:39 UTC") && screen.contains("hypervisor-1"), "{screen}");
        let last_status = watch.last_answer.take().unwrap().0;
        assert!(frame(&watch, at(99)).starts_with("waiting for the agent's answer"));
        update(&mut watch, Ok(last_status), at(100));
        assert!(!frame(&watch, at(101)).contains("HAS NOT ANSWERED"));
    }
}
