//! The things that parts start, use or have, so that no two hosts have one of them at once (SAFE-1). Parts of two kinds can have the same
//! thing: an address is added by `address` and by the resource agent `IPaddr2`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

/// The things of one part.
pub(crate) struct ExclusiveResources {
    /// Where they are written.
    pub(crate) span: Range<usize>,
    pub(crate) resources: Vec<ExclusiveResource>,
}

/// One of them.
pub(crate) struct ExclusiveResource {
    /// Alike in both parts.
    pub(crate) identity: Vec<String>,
    /// For people.
    pub(crate) description: String,
    /// The kind of thing of which each workload needs one of its own.
    pub(crate) kind_name: &'static str,
    /// Another host may have another thing of this name, and parts of one workload may share it. An example is a disk.
    pub(crate) is_host_local: bool,
}

impl ExclusiveResource {
    pub(crate) fn new(kind: &str, name: &str, what: String, own: &'static str) -> Self {
        Self {
            identity: vec![kind.to_owned(), name.to_owned()],
            description: what,
            kind_name: own,
            is_host_local: false,
        }
    }

    pub(crate) fn address(ip: &str) -> Self {
        let ip = ip.parse().map_or_else(|_| ip.to_owned(), |ip: IpAddr| ip.to_string());
        Self::new("address", &ip, format!("address `{ip}`"), "address")
    }

    /// Of an address.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        match self.identity.as_slice() {
            [kind, ip] if kind == "address" => ip.parse().ok(),
            _ => None,
        }
    }

    pub(crate) fn container(engine: &str, name: &str) -> Self {
        Self::new(engine, name, format!("container `{name}`"), "container")
    }

    /// A virtual machine by the file that describes it.
    pub(crate) fn from_guest_xml(xml: &str) -> Self {
        let thing = Self::new("xml", xml, format!("virtual machine `{xml}`"), "virtual machine");
        Self { is_host_local: true, ..thing }
    }

    /// The thing that a resource agent of ClusterLabs takes for itself, whatever its other options are.
    pub(crate) fn from_ocf_agent(agent: &str, options: &BTreeMap<String, String>) -> Option<Self> {
        let option =
            |name: &str| options.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
        let of_host = |kind: &str, name: &str, own| {
            let thing = Self::new(kind, name, format!("{own} `{name}`"), own);
            Self { is_host_local: true, ..thing }
        };
        match agent {
            "IPaddr2" | "IPaddr" => option("ip").map(Self::address),
            "IPv6addr" => option("ipv6addr")?.split('/').next().map(Self::address),
            "podman" | "docker" => option("name").map(|name| Self::container(agent, name)),
            "VirtualDomain" => option("config").map(Self::from_guest_xml),
            "Filesystem" if is_of_one_host(option("fstype"), option("options")) => {
                option("device").map(|device| of_host("file system", device, "file system"))
            }
            "LVM-activate" if option("activation_mode") != Some("shared") => {
                let name =
                    [option("vgname"), option("lvname")].into_iter().flatten().collect::<Vec<_>>().join("/");
                (!name.is_empty()).then(|| of_host("volume", &name, "volume"))
            }
            "LVM" => option("volgrpname").map(|group| of_host("volume", group, "volume")),
            "ZFS" => option("pool").map(|pool| of_host("pool", pool, "pool")),
            _ => None,
        }
    }
}

/// Whether two hosts that mount this file system at once destroy it. The agent itself knows the same types as safe.
fn is_of_one_host(kind: Option<&str>, options: Option<&str>) -> bool {
    const SHARED: [&str; 17] = [
        "nfs",
        "nfs4",
        "efs",
        "smbfs",
        "cifs",
        "none",
        "gfs2",
        "glusterfs",
        "ceph",
        "ocfs2",
        "overlay",
        "overlayfs",
        "tmpfs",
        "rozofs",
        "cvfs",
        "lustre",
        "zfs",
    ];
    let harmless = |option: &str| ["ro", "bind", "rbind", "loop"].contains(&option.trim());
    !kind.is_some_and(|kind| SHARED.contains(&kind))
        && !options.is_some_and(|options| options.split(',').any(harmless))
}
