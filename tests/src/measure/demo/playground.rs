//! Starts a cluster for a user to experiment with. It runs nginx, a replicated PostgreSQL database and the
//! web UI until the user leaves the shell.

use super::{BOOT_MESSAGE, console, file_path, relay, show_status};
use crate::lab::error::{LabError, Result};
use crate::lab::hardware::LabHardware;
use crate::lab::{Lab, postgres, shell};
use crate::scenario::play_text;

/// The port of the web UI on each host.
const WEB_PORT: u16 = 9754;
const SETUP_STEPS: &str = r#"
    wait quorate a b c within 60s
    wait armed a b c within 60s
    # It starts on the host that is ready first.
    wait a succeeds "test -e /run/nginx.pid || palisade workload move web --to a --reason demonstration" within 60s
    wait workload web running on a within 60s
    wait shop standby in sync on b within 60s
    wait shop standby in sync on c within 60s
    on a run "su - postgres -c 'createuser client && createdb --owner client shop'"
    on a run "psql -h 10.77.1.51 -p 5432 shop client -c 'create table orders as select generate_series(1, 3) as id'"
"#;

/// Starts the cluster, and removes it when the shell ends.
///
/// # Errors
/// The cluster did not come up.
pub fn run() -> Result<()> {
    println!("{BOOT_MESSAGE}\nThey start nginx as `web`, and PostgreSQL with two replicas as `shop`.");
    let mut lab = Lab::build(&hardware()?)?;
    play_text(&mut lab, SETUP_STEPS).map_err(|error| LabError::new(format!("{}\n{error}", lab.dump())))?;
    show_status(&lab)?;
    let links = login_links(&lab)?;
    console::run(&mut lab, &links)?;
    println!("Removing the cluster. To set up your own, see agent/manual/guide/03-first-cluster.md");
    Ok(())
}

fn hardware() -> Result<LabHardware> {
    let mut hardware = LabHardware::read(&file_path("hardware.toml"))?;
    hardware.workload.clear();
    hardware.extra_config = postgres::read_with_version(&file_path("workloads.toml"))?;
    hardware.folders =
        ["/etc/postgresql", "/var/lib/postgresql", "/var/log/postgresql"].map(String::from).into();
    hardware.boot_scripts.push("demo/services".into());
    hardware.jobs = true;
    Ok(hardware)
}

/// Returns a login link for each host. The last host is listed first, because it is the last to receive
/// workloads and so the least likely to be broken by the user.
fn login_links(lab: &Lab) -> Result<String> {
    let mut lines = Vec::new();
    for (host, wanted_port) in lab.hardware.hosts.iter().rev().zip(WEB_PORT..) {
        let port = relay::open(wanted_port, &lab.network.netns(host), WEB_PORT)?;
        let token = shell::read(&lab.config_path(host)?.join("visitor.token"))?;
        lines.push(format!("    {host}: https://localhost:{port}/login#token={}", token.trim()));
    }
    Ok(lines.join("\n"))
}
