//! The agent's fuzz targets, which `tests/fuzz` runs. Each takes untrusted bytes, and panics if they violate
//! one of the agent's invariants.

pub use crate::api::fuzz::local_api;
pub use crate::api::peers::fuzz::host_request;
pub use crate::journal::fuzz::journal_file;
pub use crate::link::fuzz::heartbeat_sealed;
pub use crate::remote_orders::fuzz::remote_order;
pub use crate::state_file::fuzz::state_file;
pub use crate::witness::fuzz::witness_answer;

use std::sync::OnceLock;

use palisade_config::Cluster;

/// Returns a cluster with three hosts, a BMC for each, a witness and one workload.
#[expect(clippy::panic, reason = "this configuration is a constant, so it is always valid")]
pub(crate) fn example_cluster() -> &'static Cluster {
    static CLUSTER: OnceLock<Cluster> = OnceLock::new();
    CLUSTER.get_or_init(|| {
        let mut text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [witness]\nbroker = \"mqtt://10.0.0.9\"\nkeys = [ { id = 1, file = \"/w\" } ]\n"
            .to_owned();
        for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
            text += &format!(
                "[[host]]\nid = {}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-00000000000{number}\"\n\
                 links = [\"10.0.0.{number}:7411\"]\n[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\n\
                 address = \"10.0.1.{number}:623\"\nuser = \"u\"\npassword = {{ file = \"/p\" }}\n\
                 guid = \"a123456789abcdefa123456789abcd0{number}\"\n",
                number - 1
            );
        }
        text += "[[workload]]\nid = 0\nname = \"w\"\nhosts = [\"a\", \"b\"]\n[workload.command]\nstart = [\"/s\"]\n\
             stop = [\"/s\"]\nstatus = [\"/s\"]\n";
        Cluster::parse(&text, "fuzz").unwrap_or_else(|error| panic!("{error}"))
    })
}
