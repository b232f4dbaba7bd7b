//! `palisade rotate-keys`: the three rounds of a change of keys.
//!
//! Hosts encrypt with the first key of a list, and decrypt with all. So the hosts of two successive rounds understand each other, and the
//! list alone tells which round is next.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use palisade_client::order::check_reason;
use palisade_config::{ConfigWithText, KeyRef, SecretRef, quote_toml};
use ring::digest::{SHA256, digest};
use zeroize::Zeroizing;

use crate::command::{CommandError, CommandResult, NO_REASON, io_error, print};
use crate::config_change::{edit_or_advise, outdated_hosts, push};
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::{keys, remote_tasks, witness_host};

/// Change the keys of the cluster and the witness while the cluster keeps running.
///
/// The command reaches all hosts and the witness host by ssh. If it is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT", default_value = NO_REASON)]
    reason: String,
    /// The witness host, as ssh reaches it. By default, the machine of the witness's broker.
    #[arg(long, value_name = "MACHINE")]
    witness: Option<String>,
}

/// A list of keys: the id and the file of each.
type Keys = Vec<(u8, PathBuf)>;

pub(crate) fn run(options: &Options) -> CommandResult {
    let reason = check_reason(&options.reason).map_err(CommandError::usage)?;
    let mut now = load_config_with_text()?;
    let (hosts, board) = witness_host::connect_all(now.cluster(), options.witness.as_deref())?;
    let witness = now.cluster().witness.as_ref().map(|witness| ("witness", files(&witness.keys)));
    for (table, keys) in [("cluster", files(&now.cluster().keys))].into_iter().chain(witness) {
        let keys = keys?;
        let (rounds, new) = rounds(&keys, table).map_err(CommandError::usage)?;
        if let Some(path) = new {
            keys::rename_existing_file(&path)?;
            keys::create_key_file(&path).map_err(|error| io_error(path.display(), &error))?;
        }
        for round in &rounds {
            now = with_keys(&now, table, round)?;
            if let Some(board) = board.as_ref().filter(|_| table == "witness") {
                // The witness has to know a key before a host uses it.
                witness_host::install_on_witness(&hosts, board, now.cluster())?;
            }
            push(&hosts, now.cluster(), now.text().as_bytes(), Some(&reason), true)?;
        }
        let mut rest = ", and the previous one is deleted";
        for (_, path) in keys.iter().filter(|key| rounds.last().is_some_and(|last| !last.contains(key))) {
            let key = Zeroizing::new(std::fs::read(path).map_err(|error| io_error(path.display(), &error))?);
            let removed = hosts.ask_all(&remote_tasks::remove_key(path, digest(&SHA256, &key).as_ref()))?;
            for (host, _) in hosts.all().iter().zip(removed).filter(|(_, is_removed)| !is_removed) {
                rest = "";
                print(&format!(
                    "note: {}: {} is not the previous key, so it stays\n",
                    host.name,
                    path.display()
                ));
            }
        }
        print(&format!("the {table} key was changed{rest}\n"));
    }
    outdated_hosts::report_absent_hosts(&hosts);
    if !hosts.absent_hosts().is_empty() {
        print(
            "note: if the disks of such a host may be in other hands, run `palisade host remove` for it, so that it gets no new key\n",
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn files(keys: &[KeyRef]) -> Result<Keys, CommandError> {
    let file = |key: &KeyRef| match &key.secret {
        SecretRef::File(path) => Ok((key.id, path.clone())),
        SecretRef::SystemdCredential(name) => Err(CommandError::usage(format!(
            "the key {} is the credential `{name}`, which this command cannot replace. Change it by hand, as /usr/share/doc/palisade/manual/how-to/change-keys.md describes",
            key.id
        ))),
    };
    keys.iter().map(file).collect()
}

/// The lists that the hosts get one after the other, and the file of a key that has to be made first. Several keys mean that a change is
/// under way, whose last round some hosts may lack.
fn rounds(keys: &Keys, table: &str) -> Result<(Vec<Keys>, Option<PathBuf>), String> {
    let (id, newest) = keys.iter().max().cloned().ok_or("the list of keys is empty")?;
    let (mut rounds, new, made) = if keys.len() > 1 {
        (vec![keys.clone()], (id, newest), None)
    } else {
        let id = id.checked_add(1).ok_or(
            "the key has the id 255, which is the last one. Change it by hand to a key with the id 1",
        )?;
        let path = Path::new(CONFIG_PATH).with_file_name(format!("{table}-{id}.key"));
        if path == newest {
            return Err(format!(
                "{} is the name of the next key, but the present key has it. Rename the file",
                path.display()
            ));
        }
        (vec![[keys.clone(), vec![(id, path.clone())]].concat()], (id, path.clone()), Some(path))
    };
    rounds.push([&new].into_iter().chain(keys.iter().filter(|key| **key != new)).cloned().collect());
    rounds.push(vec![new]);
    rounds.dedup();
    Ok((rounds, made))
}

fn with_keys(before: &ConfigWithText, table: &str, keys: &Keys) -> Result<ConfigWithText, CommandError> {
    let advice = "Change the keys by hand, as /usr/share/doc/palisade/manual/how-to/change-keys.md describes";
    let entries: Vec<String> = keys
        .iter()
        .map(|(id, path)| format!("{{ id = {id}, file = {} }}", quote_toml(&path.display().to_string())))
        .collect();
    let list = format!("[ {} ]", entries.join(", "));
    Ok(edit_or_advise(before, advice, |edit| edit.set_keys(table, &list))?.config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_change_goes_on_with_the_round_that_some_hosts_may_lack() {
        for (ids, expected, makes) in [
            (&[1][..], &[&[1, 2][..], &[2, 1], &[2]][..], true),
            (&[1, 2], &[&[1, 2], &[2, 1], &[2]], false),
            (&[2, 1], &[&[2, 1], &[2]], false),
        ] {
            let keys = ids.iter().map(|id| (*id, PathBuf::from(format!("/k{id}")))).collect();
            let (rounds, made) = rounds(&keys, "cluster").unwrap();
            let rounds: Vec<Vec<u8>> =
                rounds.iter().map(|round| round.iter().map(|(id, _)| *id).collect()).collect();
            assert_eq!(
                (rounds, made.is_some()),
                (expected.iter().map(|round| round.to_vec()).collect(), makes)
            );
        }
    }
}
