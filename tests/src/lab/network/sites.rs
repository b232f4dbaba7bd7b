//! Splits the lab's network into sites by moving the hosts to two new bridges. The original bridge becomes
//! the third site, with the broker, the witness and the clients.
//!
//! All three sites share the subnet 10.77.1.0/24. In addition, north has 10.77.11.0/24 and south has
//! 10.77.12.0/24.

use std::fmt::Write as _;

use super::LabNetwork;
use crate::lab::error::Result;
use crate::lab::hardware::{self, LabHardware, SITE_NAMES, SitesSpec};
use crate::lab::link::{self, LOCATIONS, SiteLinks};
use crate::lab::shell;

/// The third octet of each site's own subnet.
const SITE_SUBNETS: [usize; 2] = [11, 12];

impl LabNetwork {
    pub(super) fn split_into_sites(&self, hardware: &LabHardware, sites: &SitesSpec) -> Result<SiteLinks> {
        let link = SiteLinks::start(&self.netns("switch"), sites)?;
        let mut batch = String::new();
        for (site, subnet) in SITE_NAMES.into_iter().zip(SITE_SUBNETS) {
            let _ = writeln!(batch, "link add {site} type bridge\nlink set {site} up");
            for (id, host) in
                hardware.hosts.iter().enumerate().filter(|(_, host)| hardware.site_of(host) == Some(site))
            {
                let _ = writeln!(batch, "link set {host}-1 master {site}");
                let address = hardware::host_address(subnet, id);
                self.add_addresses(host, 1, std::slice::from_ref(&address))?;
                // The /21 prefix creates a route to the other site's subnet. Unlike a static route, this
                // route comes back when the link goes down and up again.
                self.run_ip_batch(host, &format!("address add {address}/21 dev eth1\n"))?;
            }
            // The clients run in the broker's namespace, and need to reach both subnets.
            self.add_addresses("broker", 1, &[format!("10.77.{subnet}.250")])?;
        }
        for (location, bridge) in LOCATIONS.into_iter().zip(SITE_NAMES.into_iter().chain(["br1"])) {
            let _ = writeln!(batch, "link set {} master {bridge} up", link::port_name(location));
        }
        self.run_ip_batch("switch", &batch)?;
        if hardware.has_bmcs_at_sites() {
            self.move_bmcs(hardware)?;
        }
        Ok(link)
    }

    /// Gives the BMCs a port at each site, isolated from the link to the other sites.
    fn move_bmcs(&self, hardware: &LabHardware) -> Result<()> {
        let (mut switch_batch, mut bmc_batch) = ("link delete bmc-1\n".to_owned(), String::new());
        for site in SITE_NAMES {
            let _ = writeln!(
                switch_batch,
                "link add bmc-{site} type veth peer name {site} netns {}",
                self.netns("bmc")
            );
            let _ = writeln!(switch_batch, "link set bmc-{site} master {site} up");
            for port in [format!("bmc-{site}"), link::port_name(site)] {
                let _ = writeln!(switch_batch, "link set {port} type bridge_slave isolated on");
            }
            let _ = writeln!(bmc_batch, "link set {site} up");
            for (id, _) in
                hardware.hosts.iter().enumerate().filter(|(_, host)| hardware.site_of(host) == Some(site))
            {
                let _ = writeln!(bmc_batch, "address add {}/32 dev {site}", hardware::bmc_address(id));
                let _ = writeln!(bmc_batch, "route add {}/32 dev {site}", hardware::host_address(1, id));
            }
        }
        self.run_ip_batch("switch", &switch_batch)?;
        self.run_ip_batch("bmc", &bmc_batch)?;
        // Answer ARP requests only on the port that has the address. By default, each port would answer for
        // the BMCs of both sites.
        let own_addresses_only = "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore";
        shell::run("ip", &["netns", "exec", &self.netns("bmc"), "sh", "-c", own_addresses_only]).map(drop)
    }

    fn run_ip_batch(&self, machine: &str, batch: &str) -> Result<()> {
        shell::run_with_input("ip", &["-n", &self.netns(machine), "-batch", "-"], batch).map(drop)
    }
}
