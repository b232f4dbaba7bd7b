//! The driver of kind `plug` at a FAKE plug: one that answers as the makers' documents say.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_config::{Cluster, SecretRef};
use palisade_devices::scsi::FenceSender;
use palisade_devices::{DeviceAccess, DriverContext, Secret, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::{HostId, Incarnation};
use tokio::time::Instant;

/// What it does with a request: status, further headers, body.
type Says = (u16, String, String);

/// Answers each request by `says`, which is given its path and its `Authorization`.
fn plug(mut says: impl FnMut(&str, Option<&str>) -> Says + Send + 'static) -> SocketAddr {
    plug_with_headers(move |path, head| {
        Some(says(path, head.iter().find_map(|line| line.strip_prefix("authorization: "))))
    })
}

/// `says` is given the path and all header lines. If it returns `None`, the plug closes the connection without an answer.
fn plug_with_headers(mut says: impl FnMut(&str, &[String]) -> Option<Says> + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let Some((status, headers, body)) = says(path, &head) else { continue };
            let length = body.len();
            let answer = format!(
                "HTTP/1.1 {status} x\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            );
            // A client that has lost its patience is gone.
            drop(stream.write_all(answer.as_bytes()));
        }
    });
    address
}

fn access(address: SocketAddr, settings: &str) -> DeviceAccess {
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
         [[device]]\nname = \"plug-a\"\nkind = \"plug\"\nfences = \"a\"\naddress = \"{address}\"\nmac = \"A8:03:2A:B6:36:EC\"\n{settings}"
    );
    let cluster = Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"));
    let device = &cluster.devices[0];
    let load = |_: &SecretRef| Ok(Secret::new(b"s3 cret".to_vec()));
    let around = DriverContext {
        load_secret: &load,
        read_file: &|path| std::fs::read(path),
        cluster: &cluster,
        fenced_host: device.target_host,
        local_host: None,
    };
    DeviceAccess::new(device, &around).unwrap()
}

async fn prove(access: &DeviceAccess) -> Result<DeviceReading, DeviceError> {
    let DeviceResponse::PathVerified(proven) = access.check_path(Duration::from_secs(4)).await? else {
        panic!("not proven")
    };
    Ok(proven.reading)
}

#[tokio::test]
async fn a_tasmota_is_known_by_its_mac_address_and_switched() {
    let (power, orders) = (Arc::new(Mutex::new("ON")), Arc::new(Mutex::new(0)));
    let (says, counted) = (power.clone(), orders.clone());
    let address = plug(move |path, _| {
        let command = path.strip_prefix("/cm?user=admin&password=%73%33%20%63%72%65%74&cmnd=").unwrap();
        let mut power = says.lock().unwrap();
        match command {
            "Status%205" => {
                return (200, String::new(), r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"}}"#.to_owned());
            }
            "Power1" => {}
            "Power1%20Off" => (*power, *counted.lock().unwrap()) = ("OFF", 1),
            other => panic!("{other}"),
        }
        (200, String::new(), format!(r#"{{"POWER":"{power}"}}"#))
    });
    let access = access(address, "model = \"tasmota\"\npassword = { file = \"/p\" }");
    assert_eq!(prove(&access).await, Ok(DeviceReading::On));
    let me = FenceSender {
        incarnation: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        is_first_since_boot: true,
    };
    let device = access.spawn(me, None);
    let until = Instant::now() + Duration::from_secs(4);
    let over = Warrant { send_deadline: Some(SendDeadline::new(0, || 1)), ..until.into() };
    assert_eq!(device.run(DeviceCommand::Off, over).await, Err(DeviceError::Cancelled), "SAFE-2");
    assert_eq!(*orders.lock().unwrap(), 0);
    assert_eq!(device.run(DeviceCommand::Off, until).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::Off, until).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(prove(&access).await, Ok(DeviceReading::Off));
}

#[tokio::test]
async fn a_shelly_is_logged_in_to_and_another_hosts_is_refused() {
    let mac = Arc::new(Mutex::new("A8032AB636EC"));
    let says = mac.clone();
    let address = plug(move |path, login| match (path, login) {
        // Open without a login, as its maker says.
        ("/rpc/Shelly.GetDeviceInfo", _) => {
            (200, String::new(), format!(r#"{{"mac":"{}","gen":2,"auth_en":true}}"#, says.lock().unwrap()))
        }
        ("/rpc/Switch.GetStatus?id=1", Some(login)) => {
            assert!(
                login.contains("uri=\"/rpc/Switch.GetStatus?id=1\"") && login.contains("nonce=\"60dc2c6d\"")
            );
            (200, String::new(), r#"{"id":1,"output":false}"#.to_owned())
        }
        (_, None) => {
            let challenge = "WWW-Authenticate: Digest qop=\"auth\", realm=\"shellyplus\", nonce=\"60dc2c6d\", algorithm=SHA-256\r\n";
            (401, challenge.to_owned(), String::new())
        }
        other => panic!("{other:?}"),
    });
    let access = access(address, "model = \"shelly\"\noutlet = 2\npassword = { file = \"/p\" }");
    assert_eq!(prove(&access).await, Ok(DeviceReading::Off));
    *mac.lock().unwrap() = "A8032AB636ED";
    assert!(matches!(prove(&access).await, Err(DeviceError::WrongIdentity { .. })));
}

#[tokio::test]
async fn a_tasmota_without_its_http_api_works_or_names_the_setting() {
    let address = plug_with_headers(|_, head| {
        let body = r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"},"POWER":"ON"}"#.to_owned();
        head.iter().any(|line| line.starts_with("referer: http://127.0.0.1")).then_some((
            200,
            String::new(),
            body,
        ))
    });
    assert_eq!(prove(&access(address, "model = \"tasmota\"")).await, Ok(DeviceReading::On));
    let failure = prove(&access(plug_with_headers(|_, _| None), "model = \"tasmota\"")).await.unwrap_err();
    assert!(failure.to_string().contains("SetOption128 1"), "{failure}");
}

#[tokio::test]
async fn a_tasmota_says_what_to_change() {
    for (body, remedy) in [
        (r#"{"WARNING":"Need user=<username>&password=<password>"}"#, "check user and password"),
        (r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"},"POWER":"AN"}"#, "StateText2 ON"),
        ("<html>", "`model`"),
    ] {
        let address = plug(move |_, _| (200, String::new(), body.to_owned()));
        let failure = prove(&access(address, "model = \"tasmota\"")).await.unwrap_err();
        assert!(failure.to_string().contains(remedy), "{failure}");
    }
}

#[tokio::test]
async fn a_shelly_of_the_first_generation_is_named_and_switched() {
    let mut is_on = true;
    let address = plug(move |path, login| match path {
        "/shelly" => {
            (200, String::new(), r#"{"type":"SHPLG-S","mac":"A8032AB636EC","auth":true}"#.to_owned())
        }
        // admin:s3 cret
        "/relay/0" | "/relay/0?turn=off" if login == Some("Basic YWRtaW46czMgY3JldA==") => {
            is_on &= path == "/relay/0";
            (200, String::new(), format!(r#"{{"ison":{is_on}}}"#))
        }
        "/relay/0" | "/relay/0?turn=off" => (401, String::new(), String::new()),
        _ => (404, String::new(), "Not Found".to_owned()),
    });
    let failure = prove(&access(address, "model = \"shelly\"")).await.unwrap_err();
    assert!(failure.to_string().contains("first generation, write `model = \"shelly_gen1\"`"), "{failure}");
    let access = access(address, "model = \"shelly_gen1\"\npassword = { file = \"/p\" }");
    assert_eq!(prove(&access).await, Ok(DeviceReading::On));
    let me = FenceSender {
        incarnation: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        is_first_since_boot: true,
    };
    let until = Instant::now() + Duration::from_secs(4);
    assert_eq!(access.spawn(me, None).run(DeviceCommand::Off, until).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(prove(&access).await, Ok(DeviceReading::Off));
}
