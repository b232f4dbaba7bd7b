//! Runs the witness and a Mosquitto broker as real processes on the loopback interface, and writes their
//! configuration files.
//!
//! The helpers wait for events such as log lines instead of sleeping, and every wait has a timeout. A test
//! fails if a program that it needs is not installed.
#![allow(dead_code, reason = "not every test binary uses every helper")]

pub(crate) mod ca;
pub(crate) mod host;
pub(crate) mod load;

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Read};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The timeout of every wait. The value is generous, so that tests pass on a heavily loaded machine.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(120);

/// A temporary directory for one test, which is removed when it is dropped.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn new() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("palisade-witness-{}-{}", std::process::id(), NEXT_ID.fetch_add(1, Relaxed));
        let path = std::env::temp_dir().join(name);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Writes a file that only its owner can read, because the witness requires that of files with keys.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        #[expect(clippy::disallowed_methods, reason = "the test created this directory")]
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A child process whose standard error is captured. The process is killed when this value is dropped.
pub(crate) struct Process {
    child: Child,
    lines: Receiver<String>,
    /// The lines that were received but not returned by a wait. Failure messages show them.
    skipped_lines: Vec<String>,
}

impl Process {
    pub(crate) fn start(mut command: Command) -> Self {
        let name = command.get_program().to_string_lossy().into_owned();
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {name}: {error} (is its package installed?)"));
        let stderr: Box<dyn Read + Send> = Box::new(child.stderr.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Self { child, lines, skipped_lines: Vec::new() }
    }

    /// Waits for the next line that contains `text`.
    #[track_caller]
    pub(crate) fn wait_for_line(&mut self, text: &str) -> String {
        let deadline = Instant::now() + WAIT_LIMIT;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) if line.contains(text) => return line,
                Ok(line) => self.skipped_lines.push(line),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    panic!("no line contains {text:?}: {:#?}", self.skipped_lines)
                }
            }
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    /// Waits until the process exits. Returns its status and the log lines that no earlier wait has returned.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) -> (ExitStatus, Vec<String>) {
        let deadline = Instant::now() + WAIT_LIMIT;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => self.skipped_lines.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    panic!("the process did not exit: {:#?}", self.skipped_lines)
                }
            }
        }
        (self.child.wait().unwrap(), std::mem::take(&mut self.skipped_lines))
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).unwrap())
    }

    /// Returns a memory size from `/proc/PID/status`, in KiB.
    pub(crate) fn status_kib(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap();
        value.trim().trim_end_matches(" kB").parse().unwrap()
    }

    /// Returns the CPU time that the process has used, in clock ticks of 10 ms.
    pub(crate) fn cpu_ticks(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap();
        // The command name can contain spaces, so the fields are counted from its closing parenthesis.
        let fields: Vec<&str> = stat.rsplit(") ").next().unwrap().split(' ').collect();
        let user_ticks: u64 = fields[11].parse().unwrap();
        let system_ticks: u64 = fields[12].parse().unwrap();
        user_ticks + system_ticks
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a TCP port that is currently unused.
pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Starts Mosquitto on `port`, and waits until it accepts connections.
pub(crate) fn start_broker(directory: &TempDir, port: u16) -> Process {
    start_mosquitto(directory, &format!("listener {port} 127.0.0.1\n"))
}

/// Starts Mosquitto with TLS. A [`ca::Ca`] must have issued a certificate named `broker` in `directory`.
pub(crate) fn start_tls_broker(directory: &TempDir, port: u16, extra_settings: &str) -> Process {
    let file = |name: &str| directory.path(name).display().to_string();
    let ca = file("ca.pem");
    let certificate = file("broker.pem");
    let key = file("broker.key");
    start_mosquitto(
        directory,
        &format!(
            "user root\nlistener {port} 127.0.0.1\ncafile {ca}\ncertfile {certificate}\nkeyfile {key}\n{extra_settings}"
        ),
    )
}

fn start_mosquitto(directory: &TempDir, listeners: &str) -> Process {
    let config = directory.write(
        "mosquitto.conf",
        &format!("{listeners}allow_anonymous true\npersistence false\nlog_dest stderr\nmax_queued_messages 0\nset_tcp_nodelay true\n"),
    );
    let mut command = Command::new(mosquitto_path());
    command.arg("-c").arg(config);
    let mut broker = Process::start(command);
    broker.wait_for_line("running");
    broker
}

fn mosquitto_path() -> &'static str {
    // Debian installs Mosquitto in /usr/sbin, which is not in the PATH of ordinary users.
    if Path::new("/usr/sbin/mosquitto").exists() { "/usr/sbin/mosquitto" } else { "mosquitto" }
}

pub(crate) fn start_witness(config: &Path) -> Process {
    Process::start(witness_command(config))
}

pub(crate) fn witness_command(config: &Path) -> Command {
    // Cargo sets this variable only for integration tests, not for unit tests or examples.
    let program = option_env!("CARGO_BIN_EXE_palisade-witness");
    let mut command = Command::new(program.unwrap_or("palisade-witness"));
    command.arg("--config").arg(config).env_remove("JOURNAL_STREAM");
    command
}

/// The key that all test clusters share with the witness.
pub(crate) const CLUSTER_KEY: [u8; 32] = [0x5a; 32];

/// Writes a configuration for the broker on `port` with one cluster for each name, and returns its path.
pub(crate) fn write_config(directory: &TempDir, port: u16, cluster_names: &[&str], lease: &str) -> PathBuf {
    write_config_with_broker(
        directory,
        &format!("broker = \"mqtt://127.0.0.1:{port}\"\n"),
        cluster_names,
        lease,
    )
}

/// Like [`write_config`], but takes the settings for the broker as TOML text.
pub(crate) fn write_config_with_broker(
    directory: &TempDir,
    broker_settings: &str,
    cluster_names: &[&str],
    lease: &str,
) -> PathBuf {
    let key = directory.write("key", &format!("{}\n", "5a".repeat(32)));
    let clusters: String = cluster_names
        .iter()
        .map(|name| {
            format!(
                "[[cluster]]\nname = \"{name}\"\nkeys = [ {{ id = 1, file = \"{}\" }} ]\nlease = \"{lease}\"\ndrift = \"1%\"\nhosts = 4\n",
                key.display()
            )
        })
        .collect();
    directory.write("witness.toml", &format!("{broker_settings}{clusters}"))
}

/// Writes the file of one cluster to `clusters.d`, in the format that `palisade keygen witness` produces.
pub(crate) fn write_cluster_file(directory: &TempDir, name: &str, lease: &str, host_count: usize) {
    fs::create_dir_all(directory.path("clusters.d")).unwrap();
    let key = "5a".repeat(32);
    directory.write(
        &format!("clusters.d/{name}.toml"),
        &format!(
            "name = \"{name}\"\nlease = \"{lease}\"\ndrift = \"1%\"\nhosts = {host_count}\nkeys = [ {{ id = 1, key = \"{key}\" }} ]\n"
        ),
    );
}

/// Writes a configuration with 1,000 clusters of 2 to 4 hosts, each in a file of its own.
pub(crate) fn write_thousand_clusters(directory: &TempDir, port: u16) -> PathBuf {
    for index in 0..1000 {
        write_cluster_file(directory, &load::cluster_name(index), "1s", 2 + index % 3);
    }
    directory.write("witness.toml", &format!("broker = \"mqtt://127.0.0.1:{port}\"\n"))
}
