//! What a host knows about its PostgreSQL cluster, and about the programs for it.

use std::path::PathBuf;

use palisade_postgres::{Cluster, is_used};
use serde::{Deserialize, Serialize};

use crate::this_host::output_of;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatabaseFacts {
    /// The version of the server, such as `15.13`. `None`: it is not installed.
    pub(crate) version: Option<String>,
    /// The C library, which sorts texts.
    pub(crate) libc: String,
    /// The locales of this host, as `locale -a` lists them.
    pub(crate) locales: Vec<String>,
    /// The data directory. `None`: there is no such cluster, or `fault` says why it is not known.
    pub(crate) data: Option<PathBuf>,
    /// The port of the next start.
    pub(crate) port: Option<u16>,
    /// Why PostgreSQL cannot read the cluster's configuration.
    pub(crate) fault: Option<String>,
    /// Which data it is: all copies of a database have the same number.
    pub(crate) system: Option<String>,
    /// Whether a user has put anything into it.
    pub(crate) is_used: bool,
    pub(crate) runs: bool,
}

impl DatabaseFacts {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let version = output_of(&cluster.program_file("postgres").display().to_string(), &["--version"]);
        let data = cluster.setting("data_directory").map(PathBuf::from);
        let fault = data.clone().err().filter(|_| cluster.exists());
        let data = data.ok();
        Self {
            version: version.split_whitespace().nth(2).map(str::to_owned),
            libc: output_of("getconf", &["GNU_LIBC_VERSION"]),
            locales: output_of("locale", &["-a"]).lines().map(str::to_owned).collect(),
            port: cluster.setting("port").ok().and_then(|port| port.parse().ok()),
            fault,
            system: data.as_ref().and_then(|data| cluster.control(data).ok()).map(|control| control.system),
            is_used: data.as_deref().is_some_and(is_used),
            runs: cluster.running().is_some(),
            data,
        }
    }
}
