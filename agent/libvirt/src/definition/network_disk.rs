//! A disk that QEMU reaches over the network. The options are those of `BlockdevOptions` in QEMU's `block-core.json`, as libvirt's
//! `qemu_block.c` writes them.

use roxmltree::Node;

use crate::xml::{child, child_attribute, children};

/// The ports of the protocols, if the definition names none. A monitor of Ceph may listen at either one.
const PORTS: [(&str, &[u16]); 8] = [
    ("nbd", &[10809]),
    ("iscsi", &[3260]),
    ("rbd", &[3300, 6789]),
    ("gluster", &[24007]),
    ("nfs", &[2049]),
    ("ssh", &[22]),
    ("http", &[80]),
    ("https", &[443]),
];

/// The server and the name of a network disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkDisk {
    /// The protocol with its server, or with the pool of Ceph.
    pub storage_label: String,
    /// The hosts and TCP ports of which one has to answer.
    pub servers: Vec<(String, u16)>,
    /// For `qemu-io --image-opts`, which gets the secret as the object `secret`. `None`: only QEMU under libvirt can open the disk.
    pub image_options: Option<String>,
    /// Its password or key.
    pub secret: Option<LibvirtSecret>,
}

/// A secret of libvirt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LibvirtSecret {
    /// By its UUID.
    Uuid(String),
    /// By its kind and its name, as `virsh secret-list` shows them.
    Usage(String),
}

impl LibvirtSecret {
    /// Reads an element `secret`.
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
    pub(super) fn parse(disk: Node<'_, '_>) -> Option<Self> {
        let source = child(disk, "source")?;
        let (protocol, name) = (source.attribute("protocol")?, source.attribute("name").unwrap_or_default());
        let usual = PORTS.iter().find(|(known, _)| *known == protocol).map_or(&[][..], |(_, ports)| ports);
        let hosts = children(source, "host")
            .filter_map(|host| Some((host.attribute("name")?, host.attribute("port"))));
        let servers: Vec<(String, u16)> = hosts
            .flat_map(|(host, port)| {
                let ports = port.and_then(|port| port.parse().ok()).map_or(usual.to_vec(), |port| vec![port]);
                ports.into_iter().map(move |port| (host.to_owned(), port))
            })
            .collect();
        let login = child(source, "auth").or_else(|| child(disk, "auth"));
        let secret = login.and_then(|login| child(login, "secret")).and_then(LibvirtSecret::parse);
        let place = match servers.first() {
            Some((host, _)) if protocol != "rbd" => host,
            Some(_) | None => name.split('/').next().unwrap_or_default(),
        };
        let user = login.and_then(|login| login.attribute("username"));
        // A comma in a value is written twice.
        let option = |(key, value): &(String, String)| format!("{key}={}", value.replace(',', ",,"));
        let options = options(source, user, servers.first())
            .map(|all| all.iter().map(option).collect::<Vec<_>>().join(","));
        Some(Self { storage_label: format!("{protocol}://{place}"), servers, image_options: options, secret })
    }
}

fn options(
    source: Node<'_, '_>,
    user: Option<&str>,
    server: Option<&(String, u16)>,
) -> Option<Vec<(String, String)>> {
    let (protocol, name) = (source.attribute("protocol")?, source.attribute("name"));
    let mut all = Vec::new();
    let mut set =
        |key: &str, value: Option<&str>| all.extend(value.map(|value| (key.to_owned(), value.to_owned())));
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
            let ((host, port), (target, lun)) = (server?, name?.split_once('/').unwrap_or((name?, "0")));
            set("transport", Some("tcp"));
            set(
                "portal",
                Some(&if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }),
            );
            set("target", Some(target));
            set("lun", Some(lun));
            set(
                "initiator-name",
                child(source, "initiator").and_then(|one| child_attribute(one, "iqn", "name")),
            );
            set("user", user);
            set("password-secret", user.map(|_| "secret"));
        }
        "rbd" => {
            let (pool, image) = name?.split_once('/')?;
            let (namespace, image) =
                image.split_once('/').map_or((None, image), |(space, image)| (Some(space), image));
            set("pool", Some(pool));
            set("namespace", namespace);
            set("image", Some(image));
            set("conf", child_attribute(source, "config", "file"));
            set("user", user);
            set("key-secret", user.map(|_| "secret"));
            for (at, host) in children(source, "host").enumerate() {
                set(&format!("server.{at}.host"), host.attribute("name"));
                set(&format!("server.{at}.port"), host.attribute("port").or(Some("0")));
            }
        }
        _ => return None,
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::GuestDefinition;

    fn remote(source: &str) -> NetworkDisk {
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
            let found = remote(source);
            assert_eq!((found.storage_label.as_str(), found.image_options.as_deref()), (storage, options));
            assert_eq!(found.servers.iter().map(|(_, port)| *port).collect::<Vec<_>>(), ports);
        }
        let login =
            "<source protocol='iscsi'><auth username='u'><secret type='iscsi' usage='san'/></auth></source>";
        assert_eq!(remote(login).secret, Some(LibvirtSecret::Usage("iscsi san".to_owned())));
    }
}
