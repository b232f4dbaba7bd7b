//! Tests the driver for smart plugs (Tasmota and Shelly) against fake plugs that follow their vendors'
//! documentation.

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

/// The HTTP response of a fake plug.
struct HttpResponse {
    status: u16,
    /// Additional header lines, each ending in CRLF.
    headers: String,
    body: String,
}

impl HttpResponse {
    fn new(status: u16, body: impl Into<String>) -> Self {
        Self { status, headers: String::new(), body: body.into() }
    }
}

/// Starts a fake plug. `respond` is called with the path and the `Authorization` header of each request.
fn start_plug(mut respond: impl FnMut(&str, Option<&str>) -> HttpResponse + Send + 'static) -> SocketAddr {
    start_plug_with_headers(move |path, head| {
        Some(respond(path, head.iter().find_map(|line| line.strip_prefix("authorization: "))))
    })
}

/// Starts a fake plug. `respond` is called with the path and all header lines of each request. If it returns
/// `None`, the plug closes the connection without a response.
fn start_plug_with_headers(
    mut respond: impl FnMut(&str, &[String]) -> Option<HttpResponse> + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let Some(HttpResponse { status, headers, body }) = respond(path, &head) else { continue };
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status} x\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            );
            // The client may have timed out and disconnected.
            drop(stream.write_all(response.as_bytes()));
        }
    });
    address
}

/// Configures a plug at `address` with the additional `settings`. The password is `s3 cret`.
fn device_access(address: SocketAddr, settings: &str) -> DeviceAccess {
    let text = format!(
        "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:7411\"]\n\
         [[device]]\nname = \"plug-a\"\nkind = \"plug\"\nfences = \"a\"\naddress = \"{address}\"\nmac = \"A8:03:2A:B6:36:EC\"\n{settings}"
    );
    let cluster = Cluster::parse(&text, "t").unwrap_or_else(|error| panic!("{error}"));
    let device = &cluster.devices[0];
    let load = |_: &SecretRef| Ok(Secret::new(b"s3 cret".to_vec()));
    let context = DriverContext {
        load_secret: &load,
        read_file: &|path| std::fs::read(path),
        cluster: &cluster,
        fenced_host: device.target_host,
        local_host: None,
    };
    DeviceAccess::new(device, &context).unwrap()
}

async fn check_path(device_access: &DeviceAccess) -> Result<DeviceReading, DeviceError> {
    let DeviceResponse::PathVerified(verified) = device_access.check_path(Duration::from_secs(4)).await?
    else {
        panic!("the path check did not succeed")
    };
    Ok(verified.reading)
}

#[tokio::test]
async fn tasmota_is_identified_by_its_mac_address_and_switched() {
    let power = Mutex::new("ON");
    let off_count = Arc::new(Mutex::new(0));
    let plug_off_count = Arc::clone(&off_count);
    let address = start_plug(move |path, _| {
        let command = path.strip_prefix("/cm?user=admin&password=%73%33%20%63%72%65%74&cmnd=").unwrap();
        let mut power = power.lock().unwrap();
        match command {
            "Status%205" => {
                return HttpResponse::new(200, r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"}}"#);
            }
            "Power1" => {}
            "Power1%20Off" => {
                *power = "OFF";
                *plug_off_count.lock().unwrap() = 1;
            }
            other => panic!("{other}"),
        }
        HttpResponse::new(200, format!(r#"{{"POWER":"{power}"}}"#))
    });
    let device_access = device_access(address, "model = \"tasmota\"\npassword = { file = \"/p\" }");
    assert_eq!(check_path(&device_access).await, Ok(DeviceReading::On));
    let sender = FenceSender {
        incarnation: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        is_first_since_boot: true,
    };
    let device = device_access.spawn(sender, None);
    let deadline = Instant::now() + Duration::from_secs(4);
    let expired = Warrant { send_deadline: Some(SendDeadline::new(0, || 1)), ..deadline.into() };
    assert_eq!(
        device.run(DeviceCommand::Off, expired).await,
        Err(DeviceError::Cancelled),
        "SAFE-2: the command must not be sent with an expired warrant"
    );
    assert_eq!(*off_count.lock().unwrap(), 0);
    assert_eq!(device.run(DeviceCommand::Off, deadline).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::Off, deadline).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(check_path(&device_access).await, Ok(DeviceReading::Off));
}

#[tokio::test]
async fn shelly_is_verified_with_digest_authentication() {
    let mac = Arc::new(Mutex::new("A8032AB636EC"));
    let plug_mac = Arc::clone(&mac);
    let address = start_plug(move |path, authorization| match (path, authorization) {
        // According to the vendor, this endpoint needs no login.
        ("/rpc/Shelly.GetDeviceInfo", _) => HttpResponse::new(
            200,
            format!(r#"{{"mac":"{}","gen":2,"auth_en":true}}"#, plug_mac.lock().unwrap()),
        ),
        ("/rpc/Switch.GetStatus?id=1", Some(authorization)) => {
            assert!(
                authorization.contains("uri=\"/rpc/Switch.GetStatus?id=1\"")
                    && authorization.contains("nonce=\"60dc2c6d\"")
            );
            HttpResponse::new(200, r#"{"id":1,"output":false}"#)
        }
        (_, None) => {
            let challenge = "WWW-Authenticate: Digest qop=\"auth\", realm=\"shellyplus\", nonce=\"60dc2c6d\", algorithm=SHA-256\r\n";
            HttpResponse { status: 401, headers: challenge.to_owned(), body: String::new() }
        }
        other => panic!("{other:?}"),
    });
    let device_access =
        device_access(address, "model = \"shelly\"\noutlet = 2\npassword = { file = \"/p\" }");
    assert_eq!(check_path(&device_access).await, Ok(DeviceReading::Off));
    *mac.lock().unwrap() = "A8032AB636ED";
    assert!(matches!(check_path(&device_access).await, Err(DeviceError::WrongIdentity { .. })));
}

/// A Tasmota plug whose HTTP API is disabled still answers requests with its own address in the `Referer`
/// header, so the driver sends that header. If the plug does not respond even then, the error says which
/// setting to change.
#[tokio::test]
async fn tasmota_with_a_disabled_http_api_is_handled() {
    let address = start_plug_with_headers(|_, head| {
        let body = r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"},"POWER":"ON"}"#.to_owned();
        // If its HTTP API is disabled, Tasmota responds only to requests that appear to come from its own
        // pages.
        let has_referer = head.iter().any(|line| line.starts_with("referer: http://127.0.0.1"));
        if has_referer { Some(HttpResponse::new(200, body)) } else { None }
    });
    assert_eq!(check_path(&device_access(address, "model = \"tasmota\"")).await, Ok(DeviceReading::On));
    let failure = check_path(&device_access(start_plug_with_headers(|_, _| None), "model = \"tasmota\""))
        .await
        .unwrap_err();
    assert!(failure.to_string().contains("SetOption128 1"), "{failure}");
}

#[tokio::test]
async fn tasmota_errors_say_which_setting_to_change() {
    for (body, remedy) in [
        (r#"{"WARNING":"Need user=<username>&password=<password>"}"#, "check user and password"),
        (r#"{"StatusNET":{"Mac":"A8:03:2A:B6:36:EC"},"POWER":"AN"}"#, "StateText2 ON"),
        ("<html>", "`model`"),
    ] {
        let address = start_plug(move |_, _| HttpResponse::new(200, body));
        let failure = check_path(&device_access(address, "model = \"tasmota\"")).await.unwrap_err();
        assert!(failure.to_string().contains(remedy), "{failure}");
    }
}

#[tokio::test]
async fn first_generation_shelly_is_recognised_and_switched() {
    let mut is_on = true;
    let address = start_plug(move |path, authorization| match path {
        "/shelly" => HttpResponse::new(200, r#"{"type":"SHPLG-S","mac":"A8032AB636EC","auth":true}"#),
        // The header holds `admin:s3 cret` in Base64.
        "/relay/0" | "/relay/0?turn=off" if authorization == Some("Basic YWRtaW46czMgY3JldA==") => {
            if path != "/relay/0" {
                is_on = false;
            }
            HttpResponse::new(200, format!(r#"{{"ison":{is_on}}}"#))
        }
        "/relay/0" | "/relay/0?turn=off" => HttpResponse::new(401, String::new()),
        _ => HttpResponse::new(404, "Not Found"),
    });
    let failure = check_path(&device_access(address, "model = \"shelly\"")).await.unwrap_err();
    assert!(
        failure.to_string().contains("first-generation Shelly, set `model = \"shelly_gen1\"`"),
        "{failure}"
    );
    let device_access = device_access(address, "model = \"shelly_gen1\"\npassword = { file = \"/p\" }");
    assert_eq!(check_path(&device_access).await, Ok(DeviceReading::On));
    let sender = FenceSender {
        incarnation: Incarnation::new(HostId::new(1).unwrap(), [1; 8]),
        is_first_since_boot: true,
    };
    let deadline = Instant::now() + Duration::from_secs(4);
    assert_eq!(
        device_access.spawn(sender, None).run(DeviceCommand::Off, deadline).await,
        Ok(DeviceResponse::Acknowledged)
    );
    assert_eq!(check_path(&device_access).await, Ok(DeviceReading::Off));
}
