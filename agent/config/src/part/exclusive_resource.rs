//! Identifies the resources that only one host may use at a time, such as a unit, a virtual IP or a file
//! system.
//!
//! Two workloads can run on different hosts, so they must not start the same resource (SAFE-1). Resources are
//! compared independently of the kind of part, because different kinds can claim the same one. For example,
//! both an `address` part and the OCF resource agent `IPaddr2` add an IP address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

/// The exclusive resources of one part.
pub(crate) struct ExclusiveResources {
    /// The byte range of the setting that errors point at.
    pub(crate) span: Range<usize>,
    pub(crate) resources: Vec<ExclusiveResource>,
}

/// A resource that only one host may use at a time.
pub(crate) struct ExclusiveResource {
    /// The key by which resources are compared: the type of the resource, followed by its name.
    pub(crate) identity: Vec<String>,
    /// The description in error messages.
    pub(crate) description: String,
    /// The type of the resource in error messages, such as "container".
    pub(crate) kind_name: &'static str,
    /// Whether the name may refer to different resources on different hosts, as a device path may. Parts of
    /// one workload may share such a resource.
    pub(crate) is_host_local: bool,
}

impl ExclusiveResource {
    pub(crate) fn new(kind: &str, name: &str, description: String, kind_name: &'static str) -> Self {
        Self {
            identity: vec![kind.to_owned(), name.to_owned()],
            description,
            kind_name,
            is_host_local: false,
        }
    }

    pub(crate) fn address(ip: &str) -> Self {
        let ip = ip.parse().map_or_else(|_| ip.to_owned(), |ip: IpAddr| ip.to_string());
        Self::new("address", &ip, format!("address `{ip}`"), "address")
    }

    /// Whether both values name the same resource. Absolute paths are compared by their components, so
    /// `/srv/x` and `/srv//x/` are the same.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        let is_same_word = |(this, other): (&String, &String)| {
            if this.starts_with('/') { Path::new(this) == Path::new(other) } else { this == other }
        };
        self.identity.len() == other.identity.len()
            && self.identity.iter().zip(&other.identity).all(is_same_word)
    }

    /// Returns the IP address, if this resource is one.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        match self.identity.as_slice() {
            [kind, ip] if kind == "address" => ip.parse().ok(),
            _ => None,
        }
    }

    pub(crate) fn container(engine: &str, name: &str) -> Self {
        Self::new(engine, name, format!("container `{name}`"), "container")
    }

    /// A virtual machine, identified by the path of its XML definition.
    pub(crate) fn from_guest_xml(xml: &str) -> Self {
        let resource = Self::new("xml", xml, format!("virtual machine `{xml}`"), "virtual machine");
        Self { is_host_local: true, ..resource }
    }

    /// Returns the resource that one of ClusterLabs' well-known resource agents claims with these options.
    pub(crate) fn from_ocf_agent(agent: &str, options: &BTreeMap<String, String>) -> Option<Self> {
        let option =
            |name: &str| options.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
        let host_local = |kind: &str, name: &str, kind_name| {
            let resource = Self::new(kind, name, format!("{kind_name} `{name}`"), kind_name);
            Self { is_host_local: true, ..resource }
        };
        match agent {
            "IPaddr2" | "IPaddr" => option("ip").map(Self::address),
            "IPv6addr" => option("ipv6addr")?.split('/').next().map(Self::address),
            "podman" | "docker" => option("name").map(|name| Self::container(agent, name)),
            "VirtualDomain" => option("config").map(Self::from_guest_xml),
            "Filesystem" if needs_exclusive_mount(option("fstype"), option("options")) => {
                option("device").map(|device| host_local("file system", device, "file system"))
            }
            "LVM-activate" if option("activation_mode") != Some("shared") => {
                let name =
                    [option("vgname"), option("lvname")].into_iter().flatten().collect::<Vec<_>>().join("/");
                if name.is_empty() { None } else { Some(host_local("volume", &name, "volume")) }
            }
            "LVM" => option("volgrpname").map(|group| host_local("volume", group, "volume")),
            "ZFS" => option("pool").map(|pool| host_local("pool", pool, "pool")),
            _ => None,
        }
    }
}

/// Whether mounting this file system on two hosts at once would corrupt it. The resource agent `Filesystem`
/// considers the same types safe.
fn needs_exclusive_mount(fstype: Option<&str>, options: Option<&str>) -> bool {
    const SHAREABLE_TYPES: [&str; 17] = [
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
    let allows_sharing = |option: &str| ["ro", "bind", "rbind", "loop"].contains(&option.trim());
    !fstype.is_some_and(|fstype| SHAREABLE_TYPES.contains(&fstype))
        && !options.is_some_and(|options| options.split(',').any(allows_sharing))
}
