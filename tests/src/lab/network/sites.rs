//! Moves the hosts to the bridges of two sites. The first bridge stays, as the third place.
//!
//! All three share the network 10.77.1.0/24. Besides, north has the network 10.77.11.0/24, and south 10.77.12.0/24.

use std::fmt::Write as _;

use super::LabNetwork;
use crate::lab::error::Result;
use crate::lab::hardware::{self, LabHardware, SITE_NAMES, SitesSpec};
use crate::lab::link::{self, LOCATIONS, SiteLinks};
use crate::lab::shell;

/// The third number in the addresses of each site's own network.
const NETWORKS: [usize; 2] = [11, 12];

impl LabNetwork {
    pub(super) fn split_into_sites(&self, hardware: &LabHardware, sites: &SitesSpec) -> Result<SiteLinks> {
        let link = SiteLinks::start(&self.netns("switch"), sites)?;
        let mut batch = String::new();
        for (site, network) in SITE_NAMES.into_iter().zip(NETWORKS) {
            let _ = writeln!(batch, "link add {site} type bridge\nlink set {site} up");
            for (id, host) in
                hardware.hosts.iter().enumerate().filter(|(_, host)| hardware.site_of(host) == Some(site))
            {
                let _ = writeln!(batch, "link set {host}-1 master {site}");
                let address = hardware::host_address(network, id);
                self.add_addresses(host, 1, std::slice::from_ref(&address))?;
                // The route to the other site's network. Unlike one that is added by itself, it returns with the link.
                self.batch(host, &format!("address add {address}/21 dev eth1\n"))?;
            }
            // The clients reach both networks.
            self.add_addresses("broker", 1, &[format!("10.77.{network}.250")])?;
        }
        for (place, bridge) in LOCATIONS.into_iter().zip(SITE_NAMES.into_iter().chain(["br1"])) {
            let _ = writeln!(batch, "link set {} master {bridge} up", link::port_name(place));
        }
        self.batch("switch", &batch)?;
        if hardware.has_bmcs_at_sites() {
            self.move_bmcs(hardware)?;
        }
        Ok(link)
    }

    /// The BMCs get a port at each site, from which no frame passes to the link.
    fn move_bmcs(&self, hardware: &LabHardware) -> Result<()> {
        let (mut switch, mut bmcs) = ("link delete bmc-1\n".to_owned(), String::new());
        for site in SITE_NAMES {
            let _ = writeln!(
                switch,
                "link add bmc-{site} type veth peer name {site} netns {}",
                self.netns("bmc")
            );
            let _ = writeln!(switch, "link set bmc-{site} master {site} up");
            for port in [format!("bmc-{site}"), link::port_name(site)] {
                let _ = writeln!(switch, "link set {port} type bridge_slave isolated on");
            }
            let _ = writeln!(bmcs, "link set {site} up");
            for (id, _) in
                hardware.hosts.iter().enumerate().filter(|(_, host)| hardware.site_of(host) == Some(site))
            {
                let _ = writeln!(bmcs, "address add {}/32 dev {site}", hardware::bmc_address(id));
                let _ = writeln!(bmcs, "route add {}/32 dev {site}", hardware::host_address(1, id));
            }
        }
        self.batch("switch", &switch)?;
        self.batch("bmc", &bmcs)?;
        // Otherwise, each port would answer for the BMCs of both sites.
        let own_addresses_only = "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore";
        shell::run("ip", &["netns", "exec", &self.netns("bmc"), "sh", "-c", own_addresses_only]).map(drop)
    }

    fn batch(&self, part: &str, batch: &str) -> Result<()> {
        shell::run_with_input("ip", &["-n", &self.netns(part), "-batch", "-"], batch).map(drop)
    }
}
