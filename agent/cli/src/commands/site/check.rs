//! `palisade site check`: what would happen if a site were lost now. Changes nothing.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::status::{PredictedWorkload, Prediction, Status};
use palisade_client::{SOCKET, all_of};
use palisade_core::config::{Cluster, Site};
use palisade_jobs::drill::outlook::predict_site;
use serde::Serialize;

use crate::command::{Ended, Failure, print, table};
use crate::files::{CONFIG, configuration};
use crate::{orders, socket};

/// Show what would happen if a site lost its power now, with its BMCs. Changes nothing.
///
/// The exit status is 0 if the other site would run all workloads without an operator, and 1 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The site's name in the configuration.
    site: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// One condition of a takeover.
#[derive(Debug, Serialize)]
struct Finding {
    about: String,
    holds: bool,
    detail: String,
}

pub(crate) fn run(options: &Options) -> Ended {
    let (socket, name) = (Path::new(SOCKET), &options.site);
    let status = socket::status(socket)?;
    orders::known_site(&status, name)?;
    let cluster = configuration(Path::new(CONFIG))?;
    let site = cluster.site_named(name).ok_or_else(|| {
        Failure::failed(format!(
            "{CONFIG} has no site `{name}`, but the agent still uses an older configuration that has it"
        ))
    })?;
    let mut findings = vec![quorum(&status, site), proof(&status, site)];
    findings.extend(workloads(&cluster, predict_site(&status, name)));
    let holds = findings.iter().all(|finding| finding.holds);
    if options.json {
        let told = serde_json::json!({ "site": name, "holds": holds, "findings": findings });
        print(&format!("{told}\n"));
    } else {
        print(&report(name, holds, &findings));
    }
    Ok(if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn report(site: &str, holds: bool, findings: &[Finding]) -> String {
    let row = |Finding { about, holds, detail }: &Finding| {
        vec![about.clone(), if *holds { "yes" } else { "NO" }.to_owned(), detail.clone()]
    };
    let outcome =
        if holds { "would take over by itself" } else { "would NOT take over everything by itself" };
    let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
    format!("If site {site} were lost now, the other site {outcome}.\n\n{}", table(&rows))
}

fn quorum(status: &Status, lost: &Site) -> Finding {
    let left: Vec<&String> =
        status.view.iter().filter(|host| status.site_of(host) != Some(&lost.name)).collect();
    let needed = |witness| status.needed(status.electorate.iter()).least(witness);
    let holds = status.quorate && left.len() >= needed(status.witness_answers());
    let detail = match () {
        () if !status.quorate => "this host has no quorum now".to_owned(),
        () if left.is_empty() => "the other site has no member".to_owned(),
        () if holds && left.len() >= needed(false) => format!("the votes of {} are a quorum", all_of(&left)),
        () if holds => format!("the votes of {} and of the witness are a quorum", all_of(&left)),
        () if left.len() >= needed(true) => {
            "the witness does not answer: check the witness, its broker and the network".to_owned()
        }
        () => format!("{} of the {} hosts that a quorum needs are connected", left.len(), needed(true)),
    };
    Finding { about: "quorum".to_owned(), holds, detail }
}

/// Without power, a BMC proves nothing. The proof is the watchdog of which each host tells in its heartbeats.
fn proof(status: &Status, lost: &Site) -> Finding {
    let counted = status.hosts_at(&lost.name).filter(|host| !host.is_out());
    let (armed, unarmed): (Vec<_>, Vec<_>) = counted.partition(|host| host.watchdog_bound_ms.is_some());
    let unarmed: Vec<&String> = unarmed.iter().map(|host| &host.name).collect();
    let detail = match armed.iter().filter_map(|host| host.watchdog_bound_ms).max() {
        _ if !unarmed.is_empty() => format!(
            "no watchdog is known to reset {}, so an operator would have to run `palisade confirm`. Each host needs an armed [watchdog] with `runs_while_frozen = true`",
            all_of(&unarmed)
        ),
        Some(ms) => {
            format!("after {} s, its hosts count as reset by their hardware watchdogs", ms.div_ceil(1000))
        }
        None => "none of its hosts is running".to_owned(),
    };
    Finding { about: "proof".to_owned(), holds: unarmed.is_empty(), detail }
}

fn workloads(cluster: &Cluster, prediction: Result<Prediction, String>) -> Vec<Finding> {
    let finding = |PredictedWorkload { name, starts_on, trouble }| {
        let workload = cluster.workload_named(&name);
        let may_lose = workload.map(|workload| workload.max_loss).filter(|loss| loss.0 > 0);
        let trouble = trouble.or_else(|| cluster.max_loss_ends_early(workload?));
        let (holds, detail) = match (starts_on, trouble, may_lose) {
            (_, Some(why), _) => (false, why),
            (None, None, _) => (false, "no host would start it".to_owned()),
            (Some(on), None, None) => (true, format!("starts on {on}")),
            (Some(on), None, Some(loss)) => {
                (true, format!("starts on {on}, and may lose the writes of {loss}"))
            }
        };
        Finding { about: format!("workload {name}"), holds, detail }
    };
    match prediction {
        Ok(prediction) => prediction.workloads.into_iter().map(finding).collect(),
        Err(why) => {
            vec![Finding { about: "workloads".to_owned(), holds: false, detail: format!("unknown: {why}") }]
        }
    }
}
