//! Executes the steps of `palisade push` that another host sends through the agents instead of over ssh.
//!
//! The scheduler process, which receives the steps, is not allowed to write to /etc/palisade. So it stores
//! each step's arguments and input in files below /run, and starts `palisade-push@ID.service`, which runs the
//! step and writes a result file. The sender polls for that result.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use palisade_client::CONFIG_PATH;
use palisade_client::job_processes::uses_systemd_units;
use palisade_client::push::{PushAnswer, PushRequest, PushTask};
use palisade_os::config_file::accepted::load_usable;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{Durability, FileAccess, list, replace};
use palisade_os::staged::StagedFile;
use palisade_os::systemd::systemctl;

use crate::with_path;

/// Only root can enter the parent of this folder.
const STEPS_FOLDER: &str = "/run/palisade/jobs/push";
/// The steps of `palisade remote` that a push needs.
const ALLOWED_STEPS: [&str; 9] =
    ["look", "stage", "pushing", "take", "reload", "keep", "finish", "back", "clear"];
/// SAFE-12: the input of one step and the number of files of all steps are bounded.
const MAX_INPUT_BYTES: u64 = 4 << 20;
const MAX_FILES: usize = 24;
/// The files of an interrupted push are removed after this time.
const STALE_AFTER: Duration = Duration::from_secs(600);

fn step_file(id: u64, extension: &str) -> PathBuf {
    Path::new(STEPS_FOLDER).join(format!("{id}.{extension}"))
}

pub(crate) fn handle_request(PushRequest { id, task }: PushRequest) -> PushAnswer {
    let result = match task {
        PushTask::StdinChunk(offset, chunk) => {
            prepare_for_push().and_then(|()| store_input_chunk(id, offset, &chunk))
        }
        PushTask::Begin(arguments) => prepare_for_push().and_then(|()| start_step(id, &arguments)),
        PushTask::PollResult => poll_result(id),
    };
    result.unwrap_or_else(PushAnswer::Failed)
}

/// Checks that this host accepts pushes through the agents, removes stale files, and checks that there is
/// room for more.
fn prepare_for_push() -> Result<(), String> {
    let config_path = Path::new(CONFIG_PATH);
    let allows_push =
        |path: &Path| load_usable(path).is_ok_and(|usable| usable.config.cluster().allows_agent_push);
    // A push that removes `push_by = "agents"` still has to finish or roll back. So the previous version of
    // the file, which is kept until then, also counts.
    if !allows_push(config_path)
        && !StagedFile::new(config_path).previous_version().is_some_and(|previous| allows_push(&previous))
    {
        return Err(format!("its {CONFIG_PATH} is not valid, or does not have `push_by = \"agents\"`"));
    }

    let folder = Path::new(STEPS_FOLDER);
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    let remove_if_stale = |path: &PathBuf| {
        let age = fs::metadata(path).and_then(|file| file.modified()).map(|time| time.elapsed());
        matches!(age, Ok(Ok(age)) if age > STALE_AFTER) && PrivateFiles.remove(path).is_ok()
    };
    let remaining_files = list(folder)?.into_iter().filter(|path| !remove_if_stale(path)).count();
    if remaining_files < MAX_FILES {
        Ok(())
    } else {
        Err("too many pushes were interrupted. Try again in 10 min".to_owned())
    }
}

fn store_input_chunk(id: u64, offset: u64, chunk: &str) -> Result<PushAnswer, String> {
    let chunk = BASE64_STANDARD.decode(chunk).map_err(|_| "a chunk of the files is damaged".to_owned())?;
    if offset.saturating_add(chunk.len() as u64) > MAX_INPUT_BYTES {
        return Err(format!("the files are larger than {} MiB. Push them over SSH", MAX_INPUT_BYTES >> 20));
    }
    let path = step_file(id, "input");
    let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    opened.and_then(|file| file.write_all_at(&chunk, offset)).map_err(with_path(&path))?;
    Ok(PushAnswer::Pending)
}

fn is_allowed_step(arguments: &[String]) -> bool {
    match arguments {
        [only] => only == "--version",
        [first, step, ..] => first == "remote" && ALLOWED_STEPS.contains(&step.as_str()),
        [] => false,
    }
}

fn start_step(id: u64, arguments: &[String]) -> Result<PushAnswer, String> {
    if !is_allowed_step(arguments) {
        return Err("the agents forward only the steps of `palisade push`".to_owned());
    }
    let path = step_file(id, "words");
    let written =
        File::create_new(&path).and_then(|mut file| file.write_all(&serde_json::to_vec(arguments)?));
    written.map_err(with_path(&path))?;

    let unit = format!("palisade-push@{id}.service");
    let mut command = if uses_systemd_units() {
        systemctl(&["start", &unit])
    } else {
        let mut command = Command::new(crate::start::program_path().map_err(with_path(&path))?);
        command.args(["push", &id.to_string()]);
        command
    };
    let mut child =
        command.stdin(Stdio::null()).spawn().map_err(|error| format!("{unit} cannot start: {error}"))?;
    std::thread::spawn(move || {
        if !child.wait().is_ok_and(|status| status.success()) {
            drop(write_result(
                id,
                &PushAnswer::Failed(format!("the step was interrupted. See `journalctl -u {unit}` there")),
            ));
        }
    });
    Ok(PushAnswer::Pending)
}

fn poll_result(id: u64) -> Result<PushAnswer, String> {
    let path = step_file(id, "result");
    match fs::read(&path) {
        Ok(result) => {
            drop((PrivateFiles.remove(&step_file(id, "words")), PrivateFiles.remove(&path)));
            serde_json::from_slice(&result).map_err(|error| error.to_string())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && step_file(id, "words").exists() => {
            Ok(PushAnswer::Pending)
        }
        Err(error) => Err(with_path(&path)(error)),
    }
}

fn write_result(id: u64, result: &PushAnswer) -> io::Result<()> {
    drop(PrivateFiles.remove(&step_file(id, "input")));
    replace(
        &step_file(id, "result"),
        &serde_json::to_vec(result)?,
        FileAccess::Private,
        Durability::ProcessCrash,
    )
}

/// `palisade-jobs push ID`: runs the stored step, and writes its result.
pub(crate) fn run(id: &str) -> Result<(), String> {
    let id: u64 = id.parse().map_err(|_| format!("`{id}` is not a valid step number"))?;
    let path = step_file(id, "words");
    let arguments: Vec<String> = fs::read(&path)
        .and_then(|arguments| Ok(serde_json::from_slice(&arguments)?))
        .map_err(with_path(&path))?;
    let input = File::open(step_file(id, "input")).map_or_else(|_| Stdio::null(), Stdio::from);
    let output = crate::palisade_command()?
        .args(arguments)
        .stdin(input)
        .output()
        .map_err(|error| format!("palisade: {error}"))?;

    let to_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let result = if output.status.success() {
        PushAnswer::Succeeded(to_text(&output.stdout))
    } else if output.stderr.is_empty() {
        PushAnswer::Failed(output.status.to_string())
    } else {
        PushAnswer::Failed(to_text(&output.stderr))
    };
    write_result(id, &result).map_err(with_path(Path::new(STEPS_FOLDER)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_of_a_push_are_allowed() {
        for (line, is_allowed) in [
            ("--version", true),
            ("remote take -- /etc/palisade/cluster.toml", true),
            ("remote", false),
            ("remote release", false),
            ("remote report", false),
            ("fence take", false),
            ("--version fence", false),
        ] {
            assert_eq!(
                is_allowed_step(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()),
                is_allowed,
                "{line}"
            );
        }
    }
}
