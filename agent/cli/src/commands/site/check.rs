//! `palisade site check`: what would happen if a site were lost now. Changes nothing.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_client::SOCKET;
use palisade_client::forecast::{Going, predict};
use palisade_client::status::{self, Departure};
use serde::Serialize;

use crate::command::{Ended, print, table};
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
    let finding =
        |status::Finding { about, holds, detail }| Finding { about: about.to_string(), holds, detail };
    let findings: Vec<Finding> = match predict(socket, Going::Site(name), Departure::Outage) {
        Ok(prediction) => prediction.findings().into_iter().map(finding).collect(),
        Err(why) => {
            vec![Finding { about: "workloads".to_owned(), holds: false, detail: format!("unknown: {why}") }]
        }
    };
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
