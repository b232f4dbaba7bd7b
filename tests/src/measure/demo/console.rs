//! The interactive shell of the demonstration. Its commands (see `tests/demo/bashrc`) either send scenario
//! steps to the lab over a Unix socket, or run a program on one of the hosts.

use std::fs::DirBuilder;
use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::thread;

use super::file_path;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::power::LabMachine;
use crate::lab::{Lab, NSENTER_ARGUMENTS, api, cleanup, shell};
use crate::scenario::play_text;

/// The socket's folder, inside the lab's directory. Only root may enter it, because a step can run commands
/// as root.
const FOLDER: &str = "console";
/// The socket that receives steps. The reply is an error message, or empty on success.
const SOCKET: &str = "console/steps.sock";
/// Sent instead of steps when the shell has ended.
const END_MESSAGE: &str = "end";

/// Opens the shell, and plays the steps that it sends until it ends.
pub(super) fn run(lab: &mut Lab, links: &str) -> Result<()> {
    DirBuilder::new().mode(0o700).create(lab.dir.join(FOLDER)).context(FOLDER)?;
    let listener = UnixListener::bind(lab.dir.join(SOCKET)).context(SOCKET)?;
    let mut bash = bash_command(lab, links)?.spawn().context("bash")?;
    let dir = lab.dir.clone();
    thread::spawn(move || {
        // The exit status is ignored, because it is only that of the user's last command.
        drop(bash.wait());
        play_steps(&dir, &[END_MESSAGE.to_owned()])
    });
    loop {
        let (mut stream, _) = listener.accept().context(SOCKET)?;
        let steps = io::read_to_string(&stream).context(SOCKET)?;
        if steps == END_MESSAGE {
            return Ok(());
        }
        if let Err(error) = play_text(lab, &steps) {
            // The write fails if the user has interrupted the command.
            drop(write!(stream, "{error}"));
        }
    }
}

/// Builds the command for the shell. The shell runs in the lab's cgroup, so that its background jobs end with
/// the lab.
fn bash_command(lab: &Lab, links: &str) -> Result<Command> {
    let start = r#"echo 0 >"$1/cgroup.procs" && exec nsenter --net="/run/netns/$2" bash --rcfile "$3" -i"#;
    let mut bash = Command::new("sh");
    bash.args(["-c", start, "sh"]).arg(cleanup::cgroup(&lab.id)?.join("infra"));
    bash.arg(lab.network.netns("broker")).arg(file_path("bashrc"));
    bash.env("LAB", shell::own_program()?).env("LAB_DIR", &lab.dir).env("LAB_LINKS", links);
    Ok(bash)
}

/// Sends scenario steps to the lab in `dir`, and waits for the result.
///
/// # Errors
/// The lab has ended, or a step has failed.
pub fn play_steps(dir: &Path, steps: &[String]) -> Result<()> {
    let mut stream = UnixStream::connect(dir.join(SOCKET)).context(SOCKET)?;
    stream.write_all(steps.join("\n").as_bytes()).context(SOCKET)?;
    stream.shutdown(Shutdown::Write).context(SOCKET)?;
    let error = io::read_to_string(stream).context(SOCKET)?;
    if error.is_empty() { Ok(()) } else { Err(LabError::new(error)) }
}

/// Replaces this process with a command on the first of `hosts` that has quorum, or else on the first that is
/// running.
///
/// # Errors
/// All of the hosts are off or frozen.
pub fn exec_on_host(dir: &Path, hosts: &[String], command: &[String]) -> Result<()> {
    let machines = hosts.iter().map(|host| LabMachine::load(&dir.join("hosts").join(host)));
    let mut machines = machines.collect::<Result<Vec<_>>>()?;
    machines.retain(|machine| machine.is_on() && !machine.is_frozen());
    let has_quorum = |machine: &&LabMachine| {
        api::status(machine).is_ok_and(|status| status.get("quorate") == Some(&true.into()))
    };
    let Some(machine) = machines.iter().find(has_quorum).or(machines.first()) else {
        let hosts = hosts.join(", ");
        return Err(LabError::new(format!(
            "{hosts}: off or hung. To reset a host, run `power-off HOST` and `power-on HOST`"
        )));
    };
    let path = format!("{}:{}", machine.dir.display(), std::env::var("PATH").context("PATH")?);
    let mut nsenter = Command::new("nsenter");
    nsenter.args(NSENTER_ARGUMENTS).args(["--target", &machine.init_pid()?.to_string(), "--"]).args(command);
    // Like a real login, do not inherit the client's environment, such as the address of its database.
    nsenter.env_clear().env("PATH", path);
    nsenter.envs(std::env::vars_os().filter(|(name, _)| name == "TERM" || name == "LANG" || name == "TZ"));
    Err(nsenter.exec()).context("nsenter")
}
