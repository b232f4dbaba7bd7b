//! Parses disks that QEMU accesses over the network, so that Palisade can check whether they are reachable.
//!
//! The QEMU options built here follow `BlockdevOptions` in QEMU's `block-core.json`, in the form that
//! libvirt's `qemu_block.c` generates.

use roxmltree::Node;

use crate::xml::{child, child_attribute, children};

/// The default ports of each protocol. A Ceph monitor may listen on either of its two ports.
const DEFAULT_PORTS: [(&str, &[u16]); 8] = [
    ("nbd", &[10809]),
    ("iscsi", &[3260]),
    ("rbd", &[3300, 6789]),
    ("gluster", &[24007]),
    ("nfs", &[2049]),
    ("ssh", &[22]),
    ("http", &[80]),
    ("https", &[443]),
];

/// How to reach a network disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkDisk {
    /// Identifies the storage system by its protocol and its server, or by its pool in the case of Ceph.
    pub storage_label: String,
    /// The hosts and TCP ports that serve the disk. At least one of them has to be reachable.
    pub servers: Vec<(String, u16)>,
    /// The argument for `qemu-io --image-opts`, which expects any secret in an object with the id `secret`.
    /// `None` if Palisade cannot open this kind of disk without libvirt.
    pub image_options: Option<String>,
    /// The secret that holds the password or key for the server.
    pub secret: Option<LibvirtSecret>,
}

/// A reference to a secret that libvirt stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LibvirtSecret {
    /// The UUID of the secret.
    Uuid(String),
    /// The usage type and name of the secret, as `virsh secret-list` shows them.
    Usage(String),
}

impl LibvirtSecret {
    /// Parses a `<secret>` element.
    pub(super) fn parse(secret: Node<'_, '_>) -> Option<Self> {
        if let Some(uuid) = secret.attribute("uuid") {
            return Some(Self::Uuid(uuid.to_owned()));
        }
        let kind = match secret.attribute("type")? {
            "passphrase" => "volume",
            other => other,
        };
        Some(Self::Usage(format!("{kind} {}", secret.attribute("usage")?)))
    }
}

impl std::fmt::Display for LibvirtSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Uuid(uuid) => f.write_str(uuid),
            Self::Usage(usage) => write!(f, "for the {usage}"),
        }
    }
}

impl NetworkDisk {
    /// Parses a `<disk>` element. Returns `None` if it is not a network disk.
    pub(super) fn parse(disk: Node<'_, '_>) -> Option<Self> {
        let source = child(disk, "source")?;
        let protocol = source.attribute("protocol")?;
        let name = source.attribute("name").unwrap_or_default();
        let servers = parse_servers(source, protocol);

        let auth = child(source, "auth").or_else(|| child(disk, "auth"));
        let secret = auth.and_then(|auth| child(auth, "secret")).and_then(LibvirtSecret::parse);
        let user = auth.and_then(|auth| auth.attribute("username"));

        let server_or_pool = match servers.first() {
            Some((host, _)) if protocol != "rbd" => host,
            Some(_) | None => name.split('/').next().unwrap_or_default(),
        };
        let storage_label = format!("{protocol}://{server_or_pool}");
        let image_options = qemu_options(source, user, servers.first()).map(|options| join_options(&options));
        Some(Self { storage_label, servers, image_options, secret })
    }
}

fn parse_servers(source: Node<'_, '_>, protocol: &str) -> Vec<(String, u16)> {
    let default_ports =
        DEFAULT_PORTS.iter().find(|(name, _)| *name == protocol).map_or(&[][..], |(_, ports)| ports);
    let mut servers = Vec::new();
    for host in children(source, "host") {
        let Some(name) = host.attribute("name") else { continue };
        match host.attribute("port").and_then(|port| port.parse().ok()) {
            Some(port) => servers.push((name.to_owned(), port)),
            None => servers.extend(default_ports.iter().map(|port| (name.to_owned(), *port))),
        }
    }
    servers
}

/// Formats options in QEMU's syntax, in which a comma within a value is escaped by doubling it.
fn join_options(options: &[(String, String)]) -> String {
    let pairs = options.iter().map(|(key, value)| format!("{key}={}", value.replace(',', ",,")));
    pairs.collect::<Vec<_>>().join(",")
}

/// Returns the QEMU options that open the disk, or `None` if the protocol or its settings are unsupported.
fn qemu_options(
    source: Node<'_, '_>,
    user: Option<&str>,
    server: Option<&(String, u16)>,
) -> Option<Vec<(String, String)>> {
    let protocol = source.attribute("protocol")?;
    let name = source.attribute("name");
    let mut options = Vec::new();
    let mut set = |key: &str, value: Option<&str>| {
        if let Some(value) = value {
            options.push((key.to_owned(), value.to_owned()));
        }
    };

    set("driver", Some(protocol));
    match protocol {
        "nbd" if source.attribute("tls") != Some("yes") => {
            let (host, port) = server?;
            set("server.type", Some("inet"));
            set("server.host", Some(host));
            set("server.port", Some(&port.to_string()));
            set("export", name);
        }
        "iscsi" => {
            let (host, port) = server?;
            let name = name?;
            let (target, lun) = name.split_once('/').unwrap_or((name, "0"));
            let portal =
                if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            set("transport", Some("tcp"));
            set("portal", Some(&portal));
            set("target", Some(target));
            set("lun", Some(lun));
            set(
                "initiator-name",
                child(source, "initiator").and_then(|initiator| child_attribute(initiator, "iqn", "name")),
            );
            set("user", user);
            set("password-secret", user.map(|_| "secret"));
        }
        "rbd" => {
            let (pool, image) = name?.split_once('/')?;
            let (namespace, image) = match image.split_once('/') {
                Some((namespace, image)) => (Some(namespace), image),
                None => (None, image),
            };
            set("pool", Some(pool));
            set("namespace", namespace);
            set("image", Some(image));
            set("conf", child_attribute(source, "config", "file"));
            set("user", user);
            set("key-secret", user.map(|_| "secret"));
            for (index, host) in children(source, "host").enumerate() {
                set(&format!("server.{index}.host"), host.attribute("name"));
                set(&format!("server.{index}.port"), host.attribute("port").or(Some("0")));
            }
        }
        _ => return None,
    }
    Some(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::GuestDefinition;

    fn parse_network_disk(source: &str) -> NetworkDisk {
        let xml = format!("<domain><devices><disk type='network'>{source}</disk></devices></domain>");
        GuestDefinition::parse(&xml).unwrap().disks[0].network_disk.clone().unwrap()
    }

    #[test]
    fn each_protocol_gets_the_options_that_libvirt_gives_to_qemu() {
        for (source, storage, ports, options) in [
            (
                "<source protocol='nbd' name='a,b=c'><host name='nas'/></source>",
                "nbd://nas",
                &[10809][..],
                Some("driver=nbd,server.type=inet,server.host=nas,server.port=10809,export=a,,b=c"),
            ),
            (
                "<source protocol='nbd' tls='yes'><host name='nas' port='7'/></source>",
                "nbd://nas",
                &[7],
                None,
            ),
            (
                "<source protocol='iscsi' name='iqn.x:y/2'><host name='fd00::1'/><initiator><iqn name='iqn.a'/></initiator></source>",
                "iscsi://fd00::1",
                &[3260],
                Some(
                    "driver=iscsi,transport=tcp,portal=[fd00::1]:3260,target=iqn.x:y,lun=2,initiator-name=iqn.a",
                ),
            ),
            (
                "<auth username='vm'/><source protocol='rbd' name='vms/erp'><host name='mon'/></source>",
                "rbd://vms",
                &[3300, 6789],
                Some(
                    "driver=rbd,pool=vms,image=erp,user=vm,key-secret=secret,server.0.host=mon,server.0.port=0",
                ),
            ),
            (
                "<source protocol='gluster' name='vol/erp'><host name='g'/></source>",
                "gluster://g",
                &[24007],
                None,
            ),
        ] {
            let disk = parse_network_disk(source);
            assert_eq!((disk.storage_label.as_str(), disk.image_options.as_deref()), (storage, options));
            assert_eq!(disk.servers.iter().map(|(_, port)| *port).collect::<Vec<_>>(), ports);
        }
        let source_with_auth =
            "<source protocol='iscsi'><auth username='u'><secret type='iscsi' usage='san'/></auth></source>";
        assert_eq!(
            parse_network_disk(source_with_auth).secret,
            Some(LibvirtSecret::Usage("iscsi san".to_owned()))
        );
    }
}
