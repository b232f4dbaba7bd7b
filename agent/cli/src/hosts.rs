//! Commands on the hosts of a cluster: by the system's ssh as an administrator uses it, and without ssh on this host.
//!
//! ssh asks for passwords itself, and once for each host: all later commands use the same connection. `agent_relay` takes the steps of a push
//! without ssh, `login` becomes root, and `installation` and `root_keys` prepare a new machine.

mod agent_relay;
pub(crate) mod installation;
mod login;
pub(crate) mod root_keys;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::ToSocketAddrs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;

use login::{SshAccount, SshLogin, SudoMode};
use palisade_agent::identity;
use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;
use palisade_client::status::HostStatus;
use palisade_config::Cluster;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::sync;

use crate::command::{CommandError, print};
use crate::remote_tasks::RemoteTask;
use crate::terminal;

/// The program of this release, by its name on every host.
pub(crate) const PROGRAM_NAME: &str = "palisade";
/// The exit status of ssh if ssh itself fails.
const SSH_FAILED: i32 = 255;
/// The exit status of a shell if there is no such program.
const NOT_FOUND: i32 = 127;
/// How often the password of sudo is asked for.
const TRIES: usize = 3;

/// One host and the way to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetHost {
    pub(crate) name: String,
    /// The destination for ssh. `None`: this host.
    pub(crate) ssh_destination: Option<String>,
}

impl TargetHost {
    fn destination(&self) -> &str {
        self.ssh_destination.as_deref().unwrap_or(&self.name)
    }
}

/// Hosts that answer and have this release.
pub(crate) struct HostConnections {
    all: Vec<TargetHost>,
    /// The hosts that the command goes on without, each with the reason why ssh does not reach it.
    absent: Vec<(String, String)>,
    /// The hosts that are reached through the agents.
    by_agents: Vec<String>,
    /// Where ssh keeps its connections.
    sockets: PathBuf,
    /// By the destination of ssh.
    logins: Mutex<BTreeMap<String, SshLogin>>,
}

/// What a command needs of the hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// It runs any program there.
    Any,
    /// It only pushes files, which the agents may pass on.
    Push,
    /// It sets a host up, which may lack the package. With `yes`, the operator is not asked.
    HostSetup { yes: bool },
}

/// The package of Palisade on a host that answers.
enum Installed {
    /// The output of `palisade --version`.
    Version(Vec<u8>),
    /// The command may install it. The sentence is for the case that it does not.
    Missing(String),
}

impl ConnectionPurpose {
    /// For a command that only pushes this configuration. The hosts go by the one that they use.
    pub(crate) fn for_push(new: &Cluster) -> Self {
        if new.allows_agent_push || active_config().is_some_and(|used| used.cluster().allows_agent_push) {
            Self::Push
        } else {
            Self::Any
        }
    }
}

impl HostConnections {
    /// Connects to each host in turn, since ssh may ask for a password. Fails with all hosts that are not ready.
    pub(crate) fn connect_all(all: Vec<TargetHost>) -> Result<Self, CommandError> {
        Self::connect_allowing_absent(all, ConnectionPurpose::Any, |_| false)
    }

    /// Connects to all hosts, except those that cannot be reached and are out of the cluster: proven dead, left or in maintenance. Such a host runs
    /// nothing before it has joined again, and for that it needs the configuration of the members.
    pub(crate) fn connect_available(all: Vec<TargetHost>) -> Result<Self, CommandError> {
        Self::connect_available_for(all, ConnectionPurpose::Any)
    }

    pub(crate) fn connect_available_for(
        all: Vec<TargetHost>,
        purpose: ConnectionPurpose,
    ) -> Result<Self, CommandError> {
        let status =
            crate::agent_socket::status(Path::new(AGENT_SOCKET)).ok().filter(|status| status.quorate);
        let is_out = |name: &str| status.as_ref()?.host_named(name).map(HostStatus::is_out_of_cluster);
        Self::connect_allowing_absent(all, purpose, |host| is_out(&host.name) == Some(true))
    }

    /// Connects to all hosts, except those that cannot be reached and `may_lack`.
    pub(crate) fn connect_allowing_absent(
        all: Vec<TargetHost>,
        purpose: ConnectionPurpose,
        may_lack: impl Fn(&TargetHost) -> bool,
    ) -> Result<Self, CommandError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(CommandError::failed(
                "only root may run this command. Run the same command with sudo",
            ));
        }
        let sockets = PathBuf::from(format!("/run/.palisade-ssh-{}", std::process::id()));
        // An interrupted command of the same process number has left its own.
        drop(PrivateFiles.remove_all(&sockets));
        let made = std::fs::DirBuilder::new().mode(0o700).create(&sockets);
        made.map_err(|error| CommandError::failed(format!("{}: {error}", sockets.display())))?;
        let mut hosts = Self {
            all: Vec::new(),
            absent: Vec::new(),
            by_agents: Vec::new(),
            sockets,
            logins: Mutex::default(),
        };
        let mut faults = Vec::new();
        let mut without_package = Vec::new();
        for host in all {
            let version = host.ssh_destination.as_ref().map(|_| hosts.version(&host, purpose));
            let fault = match version {
                Some(Ok(Installed::Missing(why))) => {
                    without_package.push((host.clone(), why));
                    None
                }
                Some(Err(why)) if may_lack(&host) => {
                    hosts.absent.push((host.name, why));
                    continue;
                }
                Some(Err(why)) => Some(why),
                Some(Ok(Installed::Version(version))) => other_release(&String::from_utf8_lossy(&version)),
                None => None,
            };
            faults.extend(fault.map(|why| format!("{}: {why}", host.name)));
            hosts.all.push(host);
        }
        // A mistyped host is reported before the first question and the first installation.
        if let (ConnectionPurpose::HostSetup { yes }, true) = (purpose, faults.is_empty()) {
            for (host, why) in without_package {
                let installed = installation::install(&hosts, &host, yes)
                    .map_err(|also| format!("{why}. {also}"))
                    .and_then(|()| hosts.run(&host, &[PROGRAM_NAME, "--version"], b""));
                let fault = match installed {
                    Ok(version) => other_release(&String::from_utf8_lossy(&version)),
                    Err(why) if may_lack(&host) => {
                        hosts.all.retain(|other| *other != host);
                        hosts.absent.push((host.name, why));
                        continue;
                    }
                    Err(why) => Some(why),
                };
                faults.extend(fault.map(|why| format!("{}: {why}", host.name)));
            }
        }
        if faults.is_empty() { Ok(hosts) } else { Err(combine_errors(&faults)) }
    }

    /// Whether files go through the agents, encrypted with the cluster key.
    pub(crate) fn sends_via_agents(&self) -> bool {
        !self.by_agents.is_empty()
    }

    /// The answer of another host to `palisade --version`, which opens the way to it.
    fn version(&mut self, host: &TargetHost, purpose: ConnectionPurpose) -> Result<Installed, String> {
        let by_ssh =
            |hosts: &Self| hosts.open_connection(host, &[PROGRAM_NAME, "--version"]).map(Installed::Version);
        match purpose {
            ConnectionPurpose::Any => by_ssh(self),
            ConnectionPurpose::Push => match agent_relay::run(&host.name, &["--version"], b"") {
                Ok(version) => {
                    self.by_agents.push(host.name.clone());
                    Ok(Installed::Version(version))
                }
                Err(why) => by_ssh(self)
                    .map_err(|also| format!("the agents cannot pass the files on ({why}), and {also}")),
            },
            ConnectionPurpose::HostSetup { .. } => {
                let output = self.first_output(host, &[PROGRAM_NAME, "--version"])?;
                if !output.status.success() && lacks_package(&output) {
                    return Ok(Installed::Missing(reason(host.destination(), &output)));
                }
                answer(host.destination(), output).map(Installed::Version)
            }
        }
    }

    pub(crate) fn all(&self) -> &[TargetHost] {
        &self.all
    }

    /// The names of the hosts that the command goes on without, each with the reason.
    pub(crate) fn absent_hosts(&self) -> &[(String, String)] {
        &self.absent
    }

    /// Fails if the command cannot go on without this host.
    pub(crate) fn require_host(&self, name: &str) -> Result<(), CommandError> {
        let absent = self.absent.iter().find(|(absent, _)| absent == name);
        absent.map_or(Ok(()), |(_, why)| Err(CommandError::failed(format!("{name}: {why}"))))
    }

    /// The first command on another host, by which ssh opens its connection.
    pub(crate) fn open_connection(&self, host: &TargetHost, words: &[&str]) -> Result<Vec<u8>, String> {
        answer(host.destination(), self.first_output(host, words)?)
    }

    fn first_output(&self, host: &TargetHost, words: &[&str]) -> Result<Output, String> {
        let at = host.destination();
        let login = self.log_in(at)?;
        sync::lock(&self.logins).insert(at.to_owned(), login.clone());
        run_with_input(self.ssh(&login, at, words), &login.stdin_chunks(b""))
    }

    /// Opens the connection with the first account that the machine accepts.
    fn log_in(&self, at: &str) -> Result<SshLogin, String> {
        let accounts = match login::sudo_user() {
            Some(operator) => {
                login::candidate_accounts(at, ssh_setting(at, "user").as_deref().unwrap_or("root"), operator)
            }
            None => vec![SshAccount::FromSshConfig],
        };
        let errors = self.sockets.join("errors");
        let (mut refusal, mut of_sudo) = (String::new(), None);
        for account in accounts {
            let login = SshLogin { account, sudo: SudoMode::NotNeeded };
            // The connection outlives this command and would keep a pipe open.
            let output = File::create(&errors)
                .and_then(|file| {
                    self.ssh(&login, at, &["sh", "-c", login::PRIVILEGE_CHECK_SCRIPT])
                        .stdin(Stdio::null())
                        .stderr(file)
                        .output()
                })
                .map_err(|error| format!("cannot run ssh: {error}. Install the package openssh-client"))?;
            match output.status.code() {
                Some(login::EXIT_IS_ROOT) => return Ok(login),
                Some(login::EXIT_HAS_SUDO) => {
                    return Ok(SshLogin { sudo: SudoMode::WithoutPassword, ..login });
                }
                Some(login::EXIT_NEEDS_PASSWORD) => match self.with_password(at, login) {
                    Ok(login) => return Ok(login),
                    // Root may still log in by its password.
                    Err(why) => {
                        of_sudo = Some(why);
                        continue;
                    }
                },
                Some(login::EXIT_LACKS_SUDO) => {
                    of_sudo = Some(format!("{at} has no sudo. Install it there, or let ssh log in as root"));
                    continue;
                }
                _ => {}
            }
            // Without its errors, the exit status is the reason.
            refusal = reason(at, &Output { stderr: std::fs::read(&errors).unwrap_or_default(), ..output });
            if !refusal.contains("Permission denied") {
                break;
            }
        }
        Err(of_sudo.unwrap_or(refusal))
    }

    /// Asks for the password of sudo. That of one machine is never tried on another.
    fn with_password(&self, at: &str, mut login: SshLogin) -> Result<SshLogin, String> {
        if !terminal::is_interactive() {
            return Err(format!(
                "sudo on {at} needs a password. Run the same command on a terminal, or let ssh log in as root"
            ));
        }
        for _ in 0..TRIES {
            let password = terminal::prompt_secret(&format!("Password for sudo on {at}: "))
                .map_err(|failure| failure.message)?;
            let output = run_with_input(
                self.ssh(&login, at, &["sudo", "-S", "-k", "-p", "", "true"]),
                &[&password, b"\n"],
            )?;
            if output.status.success() {
                login.sudo = SudoMode::Password(password);
                return Ok(login);
            }
            print(&format!(
                "{}\n",
                String::from_utf8_lossy(&output.stderr).trim().lines().next().unwrap_or_default()
            ));
        }
        Err(format!(
            "sudo on {at} has refused {TRIES} times. Check the password, and that the user is in the group `sudo` there"
        ))
    }

    /// The login that [`Self::open_connection`] has found, or else that of root.
    fn login(&self, at: &str) -> SshLogin {
        sync::lock(&self.logins).get(at).cloned().unwrap_or_default()
    }

    fn ssh(&self, login: &SshLogin, at: &str, words: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-o", "ControlMaster=auto", "-o", "ControlPersist=10m", "-o", "ConnectTimeout=10"]);
        // A host that dies meanwhile is noticed after 15 s.
        ssh.args(["-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3", "-o"]);
        ssh.arg(format!("ControlPath={}/%C", self.sockets.display()));
        login.add_arguments(&mut ssh, at, words);
        ssh
    }

    /// Runs a command on a host. Returns its output, or the reason why it failed.
    pub(crate) fn run(&self, host: &TargetHost, words: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
        let command = match (&host.ssh_destination, words.split_first()) {
            (Some(_), Some((&PROGRAM_NAME, rest))) if self.by_agents.contains(&host.name) => {
                return agent_relay::run(&host.name, rest, input);
            }
            (Some(at), _) => {
                let login = self.login(at);
                return answer(at, run_with_input(self.ssh(&login, at, words), &login.stdin_chunks(input))?);
            }
            (None, Some((&PROGRAM_NAME, rest))) => {
                let mut own = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
                own.args(rest);
                own
            }
            (None, Some((program, rest))) => {
                let mut other = Command::new(program);
                other.args(rest);
                other
            }
            (None, None) => return Ok(Vec::new()),
        };
        answer(host.destination(), run_with_input(command, &[input])?)
    }

    /// Runs a command on several hosts at once. The results are in the order of the hosts.
    pub(crate) fn run_on_each<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a TargetHost>,
        words: &[&str],
    ) -> Answers<'a, Vec<u8>> {
        run_in_parallel(hosts, |host| self.run(host, words, b""))
    }

    /// Whether the command goes on without this host.
    pub(crate) fn is_absent(&self, name: &str) -> bool {
        self.absent.iter().any(|(absent, _)| absent == name)
    }

    /// Has a host carry a task out. The failure names the host.
    pub(crate) fn ask<A>(&self, host: &TargetHost, task: &RemoteTask<A>) -> Result<A, CommandError> {
        let answer = task.run_with(|words, input| self.run(host, words, input));
        answer.map_err(|why| CommandError::failed(format!("{}: {why}", host.name)))
    }

    /// Has several hosts carry a task out at once. The results are in the order of the hosts.
    pub(crate) fn ask_each<'a, A: Send>(
        &self,
        hosts: impl IntoIterator<Item = &'a TargetHost>,
        task: &RemoteTask<A>,
    ) -> Answers<'a, A> {
        run_in_parallel(hosts, |host| task.run_with(|words, input| self.run(host, words, input)))
    }

    /// Has all hosts carry a task out, each of which must succeed.
    pub(crate) fn ask_all<A: Send>(&self, task: &RemoteTask<A>) -> Result<Vec<A>, CommandError> {
        require_all_ok(self.ask_each(&self.all, task))
    }
}

/// Each host with its answer, or with the reason why it has none.
type Answers<'a, A> = Vec<(&'a TargetHost, Result<A, String>)>;

fn run_in_parallel<'a, A: Send>(
    hosts: impl IntoIterator<Item = &'a TargetHost>,
    work: impl Fn(&TargetHost) -> Result<A, String> + Sync,
) -> Answers<'a, A> {
    let interrupted =
        |_| Err("an internal error interrupted the command for this host. Run the command again".to_owned());
    std::thread::scope(|scope| {
        let running: Vec<_> = hosts.into_iter().map(|host| (host, scope.spawn(|| work(host)))).collect();
        running.into_iter().map(|(host, thread)| (host, thread.join().unwrap_or_else(interrupted))).collect()
    })
}

/// Fails with each host that has no answer.
pub(crate) fn require_all_ok<A>(results: Answers<'_, A>) -> Result<Vec<A>, CommandError> {
    let (mut answers, mut faults) = (Vec::new(), Vec::new());
    for (host, result) in results {
        match result {
            Ok(answer) => answers.push(answer),
            Err(why) => faults.push(format!("{}: {why}", host.name)),
        }
    }
    if faults.is_empty() { Ok(answers) } else { Err(combine_errors(&faults)) }
}

impl Drop for HostConnections {
    fn drop(&mut self) {
        // A connection that is not ended here ends by itself after a while.
        let sockets = palisade_os::file::list(&self.sockets).unwrap_or_default().into_iter();
        for socket in sockets.filter(|path| !path.ends_with("errors")) {
            drop(
                Command::new("ssh")
                    .args(["-O", "exit", "-S"])
                    .arg(socket)
                    .arg("host")
                    .stderr(Stdio::null())
                    .status(),
            );
        }
        drop(PrivateFiles.remove_all(&self.sockets));
    }
}

/// One failure of all that is wrong, a line each.
pub(crate) fn combine_errors(faults: &[String]) -> CommandError {
    CommandError::failed(faults.join("\npalisade: "))
}

/// The hosts of a configuration as this one reaches them.
pub(crate) fn from_cluster(cluster: &Cluster) -> Result<Vec<TargetHost>, CommandError> {
    let machine = identity::machine_uuid().map_err(|error| CommandError::failed(error.to_string()))?;
    let me = identity::find_local_host(cluster).ok_or_else(|| {
        CommandError::failed(format!(
            "no [[host]] of the configuration has this machine's UUID, {machine}. Run this command on a host of the cluster"
        ))
    })?;
    let hosts = cluster.hosts.iter().map(|host| {
        let address = host.link_addresses.first().map(|link| link.ip().to_string());
        let by_name = Some(host.name.clone()).filter(|name| is_known(name));
        let at = if host.id == me.id { None } else { by_name.or(address) };
        TargetHost { name: host.name.clone(), ssh_destination: at }
    });
    Ok(hosts.collect())
}

/// Whether ssh finds a host of this name, by its own configuration or by the system's.
fn is_known(name: &str) -> bool {
    let target = ssh_host_name(name);
    target != name || (target.as_str(), 22).to_socket_addrs().is_ok()
}

/// The name or address that ssh connects to.
pub(crate) fn ssh_host_name(at: &str) -> String {
    ssh_setting(at, "hostname").unwrap_or_else(|| at.to_owned())
}

/// A setting that ssh would use for this destination. An ssh that fails here says why when it connects.
fn ssh_setting(at: &str, name: &str) -> Option<String> {
    let output = Command::new("ssh").args(["-G", "--", at]).stdin(Stdio::null()).output().ok()?;
    let settings = String::from_utf8_lossy(&output.stdout);
    settings.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).map(str::to_owned)
}

/// Runs a command that reads these pieces.
fn run_with_input(mut command: Command, input: &[&[u8]]) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().map_err(|error| error.to_string())?;
    if let Some(mut pipe) = running.stdin.take() {
        // One that has ended says why by itself.
        let _ = input.iter().try_for_each(|piece| pipe.write_all(piece));
    }
    running.wait_with_output().map_err(|error| error.to_string())
}

/// The output of a command that succeeded; or else the reason, and what to do.
fn answer(at: &str, output: Output) -> Result<Vec<u8>, String> {
    if output.status.success() { Ok(output.stdout) } else { Err(reason(at, &output)) }
}

/// Why a command has failed, and what to do.
fn reason(at: &str, output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    let lines = error_lines(&errors);
    let said = lines.join("; ");
    let host = at.rsplit('@').next().unwrap_or(at);
    match output.status.code() {
        Some(SSH_FAILED) if said.contains("HOST IDENTIFICATION HAS CHANGED") => {
            format!(
                "the ssh host key of {host} has changed. If {host} is a new machine, or was reinstalled, run `ssh-keygen -R {host}`, then `ssh {at}` once"
            )
        }
        Some(SSH_FAILED) => {
            let last = lines.last().copied().unwrap_or_default();
            format!(
                "ssh has failed ({last}). Make sure that root on this host can run `ssh {at}`, then run the same command again"
            )
        }
        _ if lacks_package(output) => {
            format!(
                "the package `palisade` is not installed on {host}. Install it with `apt install palisade` or `dnf install palisade`"
            )
        }
        _ if said.contains("sudo: ") => {
            format!("{said}. Let ssh log in as root, or let the user of ssh run sudo without a password")
        }
        _ if said.is_empty() => output.status.to_string(),
        _ => said,
    }
}

/// Whether a shell or sudo has not found [`PROGRAM_NAME`].
fn lacks_package(output: &Output) -> bool {
    let errors = String::from_utf8_lossy(&output.stderr);
    let is_other_program = ["apt-get", "dnf"].iter().any(|other| errors.contains(other));
    (output.status.code() == Some(NOT_FOUND) && !is_other_program)
        || errors.contains("palisade: command not found")
}

/// What a command has written to its standard error.
fn error_lines(errors: &str) -> Vec<&str> {
    errors.lines().map(|line| line.trim_start_matches("palisade: ").trim()).collect()
}

/// The reason why a host with another release cannot be used. `version` is the output of `palisade --version` there.
fn other_release(version: &str) -> Option<String> {
    let (there, here) = (version.trim().trim_start_matches("palisade "), env!("CARGO_PKG_VERSION"));
    (there != here).then(|| {
        format!("the other host has version {there} of palisade, and this host has version {here}. Install the same version on both")
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn a_failure_says_what_to_do() {
        for (code, errors, said) in [
            (
                255,
                "banner\nb: Permission denied (publickey).\n",
                "(b: Permission denied (publickey).). Make sure that root on this host can run `ssh b`",
            ),
            (
                255,
                "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.\n",
                "`ssh-keygen -R b`",
            ),
            (127, "sh: palisade: not found", "apt install"),
            (1, "sudo: palisade: command not found", "apt install"),
            (1, "sudo: a password is required", "Let ssh log in as root"),
            (2, "palisade: one\npalisade: two\n", "one; two"),
            (3, "", "exit status: 3"),
        ] {
            let output = Output {
                status: ExitStatus::from_raw(code << 8),
                stdout: Vec::new(),
                stderr: errors.as_bytes().to_vec(),
            };
            let why = answer("b", output).unwrap_err();
            assert!(why.contains(said), "{why}");
        }
        assert_eq!(other_release(concat!("palisade ", env!("CARGO_PKG_VERSION"), "\n")), None);
        assert!(other_release("palisade 0.1.0\n").unwrap().contains("has version 0.1.0 of palisade"));
    }
}
