//! `palisade import pacemaker`: reads the configuration of a Pacemaker cluster, and prints one of Palisade. Changes nothing.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use palisade_os::secret;

use crate::command::{CommandError, CommandResult, print, write_new_file};
use crate::pacemaker::import::convert;
use crate::pacemaker::import::input::{self, NOT_A_CIB_HINT};

/// Convert the configuration of another cluster software.
#[derive(Debug, Args)]
#[command(after_help = examples!("import pacemaker cib.xml --out cluster.toml"))]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print a cluster.toml made from the configuration of a Pacemaker cluster. Changes nothing.
    ///
    /// Messages on standard error name everything that was left out or needs your attention. To move the cluster, run
    /// `palisade init --from-pacemaker`, which fills in the values that a CIB lacks.
    Pacemaker(ImportOptions),
}

#[derive(Debug, Args)]
struct ImportOptions {
    /// The CIB, as written by `pcs cluster cib`, `crm configure show xml` or `cibadmin --query`. `-` reads standard input.
    file: PathBuf,
    /// The file for the configuration. An existing file is never overwritten. By default the configuration is printed.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let Command::Pacemaker(options) = &options.command;
    pacemaker(options)
}

fn pacemaker(options: &ImportOptions) -> CommandResult {
    let ImportOptions { file, out } = options;
    let name = if file == Path::new("-") { "standard input".to_owned() } else { file.display().to_string() };
    let text = read(file, &name)?;
    let imported = convert::import_cib(&text)
        .map_err(|why| CommandError::failed(format!("{name}: {why}. {NOT_A_CIB_HINT}")))?;
    match out {
        Some(out) => write_new_file(out, imported.text.as_bytes())?,
        None => print(&imported.text),
    }
    for message in imported.messages {
        eprintln!("{message}");
    }
    Ok(ExitCode::SUCCESS)
}

fn read(file: &Path, name: &str) -> Result<String, CommandError> {
    let (mut bytes, most) = (Vec::new(), input::MAX_BYTES as u64 + 1);
    let read = if file == Path::new("-") {
        std::io::stdin().lock().take(most).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(most).read_to_end(&mut bytes))
    };
    read.map_err(|error| {
        CommandError::failed(format!("{name}: {error}. {}", secret::read_error_hint(&error, NOT_A_CIB_HINT)))
    })?;
    input::extract_xml(bytes).map_err(|why| CommandError::failed(format!("{name}: {why}")))
}

#[cfg(test)]
mod tests;
