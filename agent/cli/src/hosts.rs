//! Runs commands as root on the hosts of a cluster: directly on the local host, and through the system's
//! `ssh` on the others.
//!
//! Using `ssh` means that the administrator's own SSH configuration and keys apply. A password is asked for
//! at most once per host, because later commands share the first connection (`ControlMaster`).
//!
//! `login` finds a way to become root, and `errors` explains failures. `agent_relay` runs the steps of a
//! configuration push through the agents instead of SSH. `installation` and `root_keys` prepare a new
//! machine.

mod agent_relay;
mod errors;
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

use errors::{
    error_lines, explain_failure, is_permission_denied, lacks_package, stdout_or_error, version_mismatch,
};
use login::{SshAccount, SshLogin, SudoMode};
use palisade_agent::identity;
use palisade_agent::run::active_config;
use palisade_client::AGENT_SOCKET;
use palisade_client::status::HostStatus;
use palisade_config::Cluster;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::sync;

use crate::command::{CommandError, print};
use crate::config_change::{ConfigBase, PushLock};
use crate::config_files::CONFIG_PATH;
use crate::remote_tasks::RemoteTask;
use crate::terminal;

/// The name of this program on every host.
pub(crate) const PROGRAM_NAME: &str = "palisade";
/// How many times the operator may enter the password for sudo.
const SUDO_PASSWORD_ATTEMPTS: usize = 3;

/// A host on which commands are run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetHost {
    pub(crate) name: String,
    /// The destination argument for `ssh`, or `None` for the local host.
    pub(crate) ssh_destination: Option<String>,
}

impl TargetHost {
    fn destination(&self) -> &str {
        self.ssh_destination.as_deref().unwrap_or(&self.name)
    }
}

/// Open connections to hosts that have the same version of Palisade as this one.
pub(crate) struct HostConnections {
    all: Vec<TargetHost>,
    /// The names of the unreachable hosts that the command skips, each with the connection error.
    absent: Vec<(String, String)>,
    /// The hosts that are reached through the agents.
    relayed_hosts: Vec<String>,
    /// The directory for the control sockets of `ssh`.
    socket_dir: PathBuf,
    /// The login that works for each SSH destination.
    logins: Mutex<BTreeMap<String, SshLogin>>,
    /// The local `cluster.toml` on which a push over these connections is based.
    config_base: ConfigBase,
    push_lock: PushLock,
}

/// What a command will use the connections for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// The command runs arbitrary programs, which requires SSH.
    Any,
    /// The command only pushes files, which the agents can relay.
    Push,
    /// The command sets up a new host, and may install the package there. `yes` skips the confirmation.
    HostSetup { yes: bool },
}

/// Whether a reachable host has the Palisade package.
enum PackageState {
    /// The output of `palisade --version`.
    Version(Vec<u8>),
    /// The package is missing. The string is the error to report unless the command installs it.
    Missing(String),
}

impl ConnectionPurpose {
    /// Returns the purpose for a command that only pushes `new`. Relaying is used if either `new` or the
    /// active configuration enables it, because the agents decide by the active one.
    pub(crate) fn for_push(new: &Cluster) -> Self {
        if new.allows_agent_push || active_config().is_some_and(|active| active.cluster().allows_agent_push) {
            Self::Push
        } else {
            Self::Any
        }
    }
}

impl HostConnections {
    /// Connects to every host, one at a time because `ssh` may prompt for a password. The error lists every
    /// host that failed.
    pub(crate) fn connect_all(all: Vec<TargetHost>) -> Result<Self, CommandError> {
        Self::connect_allowing_absent(all, ConnectionPurpose::Any, |_| false)
    }

    /// Connects to all hosts, but skips an unreachable host that is out of the cluster (confirmed off,
    /// stopped cleanly, or in maintenance). Skipping it is safe: it runs nothing until it rejoins, and it can
    /// rejoin only with the members' configuration.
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

    /// Connects to all hosts, but skips an unreachable host if `may_skip` allows it.
    pub(crate) fn connect_allowing_absent(
        all: Vec<TargetHost>,
        purpose: ConnectionPurpose,
        may_skip: impl Fn(&TargetHost) -> bool,
    ) -> Result<Self, CommandError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(CommandError::failed(
                "only root may run this command. Run the same command with sudo",
            ));
        }
        let socket_dir = PathBuf::from(format!("/run/.palisade-ssh-{}", std::process::id()));
        // An interrupted command with the same process id may have left this directory behind.
        drop(PrivateFiles.remove_all(&socket_dir));
        let created = std::fs::DirBuilder::new().mode(0o700).create(&socket_dir);
        created.map_err(|error| CommandError::failed(format!("{}: {error}", socket_dir.display())))?;
        let mut hosts = Self {
            all: Vec::new(),
            absent: Vec::new(),
            relayed_hosts: Vec::new(),
            socket_dir,
            logins: Mutex::default(),
            config_base: ConfigBase::new(CONFIG_PATH),
            push_lock: PushLock::default(),
        };

        let mut errors = Vec::new();
        let mut without_package = Vec::new();
        for host in all {
            if host.ssh_destination.is_some() {
                match hosts.query_version(&host, purpose) {
                    Ok(PackageState::Version(version)) => errors.extend(version_error(&host, &version)),
                    Ok(PackageState::Missing(reason)) => without_package.push((host.clone(), reason)),
                    Err(reason) if may_skip(&host) => {
                        hosts.absent.push((host.name, reason));
                        continue;
                    }
                    Err(reason) => errors.push(format!("{}: {reason}", host.name)),
                }
            }
            hosts.all.push(host);
        }

        // Install only if all hosts were reached, so that a mistyped host name is reported before anything
        // changes.
        if let ConnectionPurpose::HostSetup { yes } = purpose
            && errors.is_empty()
        {
            for (host, missing_message) in without_package {
                let installed = installation::install(&hosts, &host, yes)
                    .map_err(|error| format!("{missing_message}. {error}"))
                    .and_then(|()| hosts.run(&host, &[PROGRAM_NAME, "--version"], b""));
                match installed {
                    Ok(version) => errors.extend(version_error(&host, &version)),
                    Err(reason) if may_skip(&host) => {
                        hosts.all.retain(|other| *other != host);
                        hosts.absent.push((host.name, reason));
                    }
                    Err(reason) => errors.push(format!("{}: {reason}", host.name)),
                }
            }
        }
        if errors.is_empty() { Ok(hosts) } else { Err(combine_errors(&errors)) }
    }

    /// Whether files go through the agents, encrypted with the cluster key.
    pub(crate) fn sends_via_agents(&self) -> bool {
        !self.relayed_hosts.is_empty()
    }

    /// Connects to a remote host by running `palisade --version` there.
    fn query_version(
        &mut self,
        host: &TargetHost,
        purpose: ConnectionPurpose,
    ) -> Result<PackageState, String> {
        let query_over_ssh = |hosts: &Self| {
            hosts.open_connection(host, &[PROGRAM_NAME, "--version"]).map(PackageState::Version)
        };
        match purpose {
            ConnectionPurpose::Any => query_over_ssh(self),
            ConnectionPurpose::Push => match agent_relay::run(&host.name, &["--version"], b"") {
                Ok(version) => {
                    self.relayed_hosts.push(host.name.clone());
                    Ok(PackageState::Version(version))
                }
                Err(reason) => query_over_ssh(self).map_err(|ssh_error| {
                    format!("the agents cannot relay the files ({reason}), and {ssh_error}")
                }),
            },
            ConnectionPurpose::HostSetup { .. } => {
                let output = self.connect_and_run(host, &[PROGRAM_NAME, "--version"])?;
                if !output.status.success() && lacks_package(&output) {
                    return Ok(PackageState::Missing(explain_failure(host.destination(), &output)));
                }
                stdout_or_error(host.destination(), output).map(PackageState::Version)
            }
        }
    }

    pub(crate) fn config_base(&self) -> &ConfigBase {
        &self.config_base
    }

    pub(crate) fn push_lock(&self) -> &PushLock {
        &self.push_lock
    }

    /// Keeps other commands from changing the configuration until the end of this command's next push. Fails
    /// if one of them has changed it already. Call this before a step that a failed push would not undo.
    pub(crate) fn lock_config(&self) -> Result<(), CommandError> {
        self.push_lock.acquire(self)?;
        self.config_base.check_unchanged()
    }

    pub(crate) fn all(&self) -> &[TargetHost] {
        &self.all
    }

    /// Returns the names of the skipped hosts, each with the connection error.
    pub(crate) fn absent_hosts(&self) -> &[(String, String)] {
        &self.absent
    }

    /// Fails if the host `name` was skipped.
    pub(crate) fn require_host(&self, name: &str) -> Result<(), CommandError> {
        match self.absent.iter().find(|(absent, _)| absent == name) {
            Some((_, reason)) => Err(CommandError::failed(format!("{name}: {reason}"))),
            None => Ok(()),
        }
    }

    /// Logs in to a remote host, runs a first command there, and returns its output.
    pub(crate) fn open_connection(&self, host: &TargetHost, argv: &[&str]) -> Result<Vec<u8>, String> {
        stdout_or_error(host.destination(), self.connect_and_run(host, argv)?)
    }

    fn connect_and_run(&self, host: &TargetHost, argv: &[&str]) -> Result<Output, String> {
        let destination = host.destination();
        let login = self.log_in(destination)?;
        sync::lock(&self.logins).insert(destination.to_owned(), login.clone());
        run_with_input(self.ssh(&login, destination, argv), &login.stdin_chunks(b""))
    }

    /// Opens the connection with the first account that the machine accepts.
    fn log_in(&self, destination: &str) -> Result<SshLogin, String> {
        let accounts = match login::sudo_user() {
            Some(operator) => login::candidate_accounts(
                destination,
                ssh_setting(destination, "user").as_deref().unwrap_or("root"),
                operator,
            ),
            None => vec![SshAccount::FromSshConfig],
        };
        let stderr_path = self.socket_dir.join("errors");
        let mut ssh_error = String::new();
        let mut sudo_error = None;
        for account in accounts {
            let login = SshLogin { account, sudo: SudoMode::NotNeeded };
            // Standard error goes to a file. The shared connection stays in the background, and would keep a
            // pipe open so that reading it never ends.
            let output = File::create(&stderr_path)
                .and_then(|file| {
                    self.ssh(&login, destination, &["sh", "-c", login::PRIVILEGE_CHECK_SCRIPT])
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
                Some(login::EXIT_NEEDS_PASSWORD) => match self.prompt_for_sudo_password(destination, login) {
                    Ok(login) => return Ok(login),
                    // A later candidate may still work, such as root with a password.
                    Err(reason) => {
                        sudo_error = Some(reason);
                        continue;
                    }
                },
                Some(login::EXIT_LACKS_SUDO) => {
                    sudo_error = Some(format!(
                        "{destination} has no sudo. Install it there, or configure ssh to log in as root"
                    ));
                    continue;
                }
                _ => {}
            }
            // If the file cannot be read, the message falls back to the exit status.
            let output = Output { stderr: std::fs::read(&stderr_path).unwrap_or_default(), ..output };
            ssh_error = explain_failure(destination, &output);
            if !is_permission_denied(&output) {
                break;
            }
        }
        Err(sudo_error.unwrap_or(ssh_error))
    }

    /// Prompts for the sudo password and verifies it. Each host gets its own prompt, so that one machine
    /// never learns the password of another.
    fn prompt_for_sudo_password(&self, destination: &str, mut login: SshLogin) -> Result<SshLogin, String> {
        if !terminal::is_interactive() {
            return Err(format!(
                "sudo on {destination} needs a password. Run the same command on a terminal, or configure ssh to log in as root"
            ));
        }
        for _ in 0..SUDO_PASSWORD_ATTEMPTS {
            let password = terminal::prompt_secret(&format!("Password for sudo on {destination}: "))
                .map_err(|failure| failure.message)?;
            let output = run_with_input(
                self.ssh(&login, destination, &["sudo", "-S", "-k", "-p", "", "true"]),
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
            "sudo on {destination} rejected the password {SUDO_PASSWORD_ATTEMPTS} times. Check the password, and that the user is in the group `sudo` there"
        ))
    }

    /// Returns the login that [`Self::open_connection`] has found for `destination`, or else the default
    /// login as root.
    fn login(&self, destination: &str) -> SshLogin {
        sync::lock(&self.logins).get(destination).cloned().unwrap_or_default()
    }

    fn ssh(&self, login: &SshLogin, destination: &str, argv: &[&str]) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-o", "ControlMaster=auto", "-o", "ControlPersist=10m", "-o", "ConnectTimeout=10"]);
        // Notice within 15 s if the host dies during a command.
        ssh.args(["-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3", "-o"]);
        ssh.arg(format!("ControlPath={}/%C", self.socket_dir.display()));
        login.add_arguments(&mut ssh, destination, argv);
        ssh
    }

    /// Runs a command on a host. Returns its output, or the reason why it failed.
    pub(crate) fn run(&self, host: &TargetHost, argv: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
        let command = match (&host.ssh_destination, argv.split_first()) {
            (Some(_), Some((&PROGRAM_NAME, rest))) if self.relayed_hosts.contains(&host.name) => {
                return agent_relay::run(&host.name, rest, input);
            }
            (Some(destination), _) => {
                let login = self.login(destination);
                return stdout_or_error(
                    destination,
                    run_with_input(self.ssh(&login, destination, argv), &login.stdin_chunks(input))?,
                );
            }
            (None, Some((&PROGRAM_NAME, rest))) => {
                let mut palisade = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
                palisade.args(rest);
                palisade
            }
            (None, Some((program, rest))) => {
                let mut command = Command::new(program);
                command.args(rest);
                command
            }
            (None, None) => return Ok(Vec::new()),
        };
        stdout_or_error(host.destination(), run_with_input(command, &[input])?)
    }

    /// Runs a command on several hosts at once. The results are in the order of the hosts.
    pub(crate) fn run_on_each<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a TargetHost>,
        argv: &[&str],
    ) -> HostResults<'a, Vec<u8>> {
        run_in_parallel(hosts, |host| self.run(host, argv, b""))
    }

    /// Whether the host `name` was skipped because it is unreachable.
    pub(crate) fn is_absent(&self, name: &str) -> bool {
        self.absent.iter().any(|(absent, _)| absent == name)
    }

    /// Runs a task on one host. An error starts with the host's name.
    pub(crate) fn ask<A>(&self, host: &TargetHost, task: &RemoteTask<A>) -> Result<A, CommandError> {
        let answer = task.run_with(|argv, input| self.run(host, argv, input));
        answer.map_err(|reason| CommandError::failed(format!("{}: {reason}", host.name)))
    }

    /// Runs a task on several hosts in parallel. The results are in the order of `hosts`.
    pub(crate) fn ask_each<'a, A: Send>(
        &self,
        hosts: impl IntoIterator<Item = &'a TargetHost>,
        task: &RemoteTask<A>,
    ) -> HostResults<'a, A> {
        run_in_parallel(hosts, |host| task.run_with(|argv, input| self.run(host, argv, input)))
    }

    /// Runs a task on all connected hosts in parallel, and fails if any of them fails.
    pub(crate) fn ask_all<A: Send>(&self, task: &RemoteTask<A>) -> Result<Vec<A>, CommandError> {
        require_all_ok(self.ask_each(&self.all, task))
    }
}

/// The result of a command or task for each host.
type HostResults<'a, A> = Vec<(&'a TargetHost, Result<A, String>)>;

fn run_in_parallel<'a, A: Send>(
    hosts: impl IntoIterator<Item = &'a TargetHost>,
    work: impl Fn(&TargetHost) -> Result<A, String> + Sync,
) -> HostResults<'a, A> {
    let panic_error =
        |_| Err("an internal error interrupted the command for this host. Run the command again".to_owned());
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.into_iter().map(|host| (host, scope.spawn(|| work(host)))).collect();
        threads.into_iter().map(|(host, thread)| (host, thread.join().unwrap_or_else(panic_error))).collect()
    })
}

/// Returns all values, or an error that lists every host that failed.
pub(crate) fn require_all_ok<A>(results: HostResults<'_, A>) -> Result<Vec<A>, CommandError> {
    let mut answers = Vec::new();
    let mut errors = Vec::new();
    for (host, result) in results {
        match result {
            Ok(answer) => answers.push(answer),
            Err(reason) => errors.push(format!("{}: {reason}", host.name)),
        }
    }
    if errors.is_empty() { Ok(answers) } else { Err(combine_errors(&errors)) }
}

impl Drop for HostConnections {
    fn drop(&mut self) {
        // Errors are ignored, because a connection that stays open expires by itself (`ControlPersist`).
        let sockets = palisade_os::file::list(&self.socket_dir).unwrap_or_default().into_iter();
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
        drop(PrivateFiles.remove_all(&self.socket_dir));
    }
}

/// Combines several error messages into one error, with one line for each.
pub(crate) fn combine_errors(errors: &[String]) -> CommandError {
    CommandError::failed(errors.join("\npalisade: "))
}

/// Returns the configured hosts. A remote host is addressed by its name if `ssh` can resolve that, and
/// otherwise by the address of its first heartbeat link.
pub(crate) fn from_cluster(cluster: &Cluster) -> Result<Vec<TargetHost>, CommandError> {
    let machine = identity::machine_uuid().map_err(|error| CommandError::failed(error.to_string()))?;
    let local_host = identity::find_local_host(cluster).ok_or_else(|| {
        CommandError::failed(format!(
            "no [[host]] in the configuration has this machine's UUID, {machine}. Run this command on a host of the cluster"
        ))
    })?;
    let hosts = cluster.hosts.iter().map(|host| {
        let address = host.link_addresses.first().map(|link| link.ip().to_string());
        let by_name = Some(host.name.clone()).filter(|name| ssh_can_resolve(name));
        let destination = if host.id == local_host.id { None } else { by_name.or(address) };
        TargetHost { name: host.name.clone(), ssh_destination: destination }
    });
    Ok(hosts.collect())
}

/// Whether `ssh` can resolve `name`, either through its own configuration or through the system's resolver.
fn ssh_can_resolve(name: &str) -> bool {
    let target = ssh_host_name(name);
    target != name || (target.as_str(), 22).to_socket_addrs().is_ok()
}

/// The name or address that ssh connects to.
pub(crate) fn ssh_host_name(destination: &str) -> String {
    ssh_setting(destination, "hostname").unwrap_or_else(|| destination.to_owned())
}

/// Returns the value of an `ssh` option for `destination`. Failures are ignored here, because the actual
/// connection reports them.
fn ssh_setting(destination: &str, name: &str) -> Option<String> {
    let output = Command::new("ssh").args(["-G", "--", destination]).stdin(Stdio::null()).output().ok()?;
    let settings = String::from_utf8_lossy(&output.stdout);
    settings.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).map(str::to_owned)
}

/// Runs `command`, writes the chunks of `input` to its standard input, and collects its output.
fn run_with_input(mut command: Command, input: &[&[u8]]) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    if let Some(mut pipe) = child.stdin.take() {
        // A write fails if the command has already exited. Its exit status then explains why.
        let _ = input.iter().try_for_each(|chunk| pipe.write_all(chunk));
    }
    child.wait_with_output().map_err(|error| error.to_string())
}

/// Returns an error message if `version`, the output of `palisade --version` on `host`, differs from the
/// local version.
fn version_error(host: &TargetHost, version: &[u8]) -> Option<String> {
    let reason = version_mismatch(&String::from_utf8_lossy(version))?;
    Some(format!("{}: {reason}", host.name))
}
