//! Tests the Redfish and IPMI drivers against simulated BMCs with quirks that other projects have found in
//! real hardware. `fencing/devices/QUIRKS.md` lists the source of each quirk.

use std::time::Duration;

use palisade_config::{CipherSuite, DeviceKind, Privilege};
use palisade_devices::ipmi::{IpmiConfig, IpmiDriver};
use palisade_devices::redfish::RedfishDriver;
use palisade_devices::{FenceDriver, Secret};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::time::Instant;

use crate::common::{self, Bmc, GUID, Kind, PASSWORD, Setup, USER};
use crate::configured::configured;
use crate::outcome::{self, run_within};
use crate::redfish_peers::{self, FakeService, OutdatedTlsServer, Quirk, UUID};

const DEADLINE: Duration = Duration::from_secs(6);
const ACKNOWLEDGED: Result<DeviceResponse, DeviceError> = Ok(DeviceResponse::Acknowledged);

async fn run(device: &mut impl FenceDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    run_within(device, command, DEADLINE).await
}

/// Starts a fake Redfish service, and returns it together with a driver that is logged in to it.
async fn start_service_and_log_in() -> (FakeService, RedfishDriver) {
    let service = FakeService::start().await;
    let mut device = redfish_peers::device(service.address, None, "session", "secret", UUID);
    device.check_path(DEADLINE).await.unwrap();
    (service, device)
}

#[tokio::test]
async fn expired_session_is_replaced_regardless_of_the_response() {
    for response in [
        "HTTP/1.1 401 Unauthorized\r\nTransfer-Encoding: chunked\r\n\r\n",
        "HTTP/1.1 401 Unauthorized\r\nContent-Length: 99\r\n\r\n{",
        "HTTP/1.1 401 Unauth",
        "HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 500 Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        "HTTP/1.1 302 Found\r\nLocation: /login.html\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
        "",
    ] {
        let (service, mut device) = start_service_and_log_in().await;
        service.set_quirk(Quirk::AnswersStaleToken(response));
        service.state().tokens.clear();
        assert_eq!(run(&mut device, DeviceCommand::Off).await, ACKNOWLEDGED, "{response:?}");
        assert_eq!(service.state().logins, 2, "{response:?}");
        assert_eq!(service.state().power_commands, ["ForceOff"]);
    }
}

#[tokio::test]
async fn session_that_expires_between_the_reading_and_the_command_is_replaced() {
    for response in [
        "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 302 Found\r\nLocation: /login.html\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>",
        "HTTP/1.1 200 OK\r\nContent-Length: 44\r\n\r\n{\"error\":{\"code\":\"Base.1.0.NoValidSession\"}}",
    ] {
        let (service, mut device) = start_service_and_log_in().await;
        run(&mut device, DeviceCommand::Read).await.unwrap();
        service.set_quirk(Quirk::AnswersStaleToken(response));
        service.state().tokens.clear();
        assert_eq!(run(&mut device, DeviceCommand::Off).await, ACKNOWLEDGED, "{response:?}");
        assert_eq!(service.state().power_commands, ["ForceOff"], "{response:?}");
    }
}

#[tokio::test]
async fn persistent_error_causes_only_one_extra_login() {
    let (service, mut device) = start_service_and_log_in().await;
    service.set_quirk(Quirk::Forbids("Base.1.8.InsufficientPrivilege"));
    for _ in 0..5 {
        assert!(matches!(
            run(&mut device, DeviceCommand::Read).await,
            Err(DeviceError::PrivilegeTooLow { .. })
        ));
    }
    assert_eq!(service.state().tokens, ["token-2"]);
    assert_eq!(service.state().logins, 2);
}

#[tokio::test]
async fn fence_succeeds_without_repeating_slow_readings() {
    let (service, mut device) = start_service_and_log_in().await;
    service.set_quirk(Quirk::ReadsSlowly(Duration::from_millis(2500)));
    // The reading takes longer than the timeout of the path check, but the driver waits for it.
    device.check_path(Duration::from_secs(1)).await.unwrap();
    service.state().requests = 0;
    outcome::run_fence(&mut device, false).await;
    assert_eq!(service.state().requests, 4);
}

#[tokio::test]
async fn power_command_waits_for_a_pending_slow_reading() {
    let (service, mut device) = start_service_and_log_in().await;
    service.set_quirk(Quirk::ReadsSlowly(Duration::from_millis(2500)));
    assert!(run_within(&mut device, DeviceCommand::Read, Duration::from_millis(300)).await.is_err());
    assert_eq!(run(&mut device, DeviceCommand::Off).await, ACKNOWLEDGED);
}

#[tokio::test]
async fn timeout_is_not_extended_for_a_service_that_never_responds() {
    let service = FakeService::start().await;
    service.set_quirk(Quirk::Silent);
    let mut device = redfish_peers::device(service.address, None, "session", "secret", UUID);
    let failure = device.check_path(Duration::from_millis(300)).await;
    assert_eq!(failure, Err(DeviceError::NoAnswer { waited_ms: 300 }));
}

#[tokio::test]
async fn a_reading_is_repeated_after_a_server_error() {
    let (service, mut device) = start_service_and_log_in().await;
    service.set_quirk(Quirk::FailsReadings(2));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, ACKNOWLEDGED);
    assert_eq!(service.state().logins, 1);
}

#[tokio::test]
async fn power_command_is_retried_while_the_bmc_is_not_ready() {
    for (status, id) in [
        (500, "IDRAC.2.8.SYS518"),
        (400, "iLO.2.15.InvalidOperationForSystemState"),
        (409, "Base.1.18.ActionParameterValueConflict"),
    ] {
        let (service, mut device) = start_service_and_log_in().await;
        for command in [DeviceCommand::Off, DeviceCommand::On] {
            service.set_quirk(Quirk::NotReady(status, id));
            assert_eq!(run(&mut device, command).await, ACKNOWLEDGED, "{id}");
        }
        service.set_quirk(Quirk::NotReady(status, id));
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState), "{id}");
    }
}

#[tokio::test]
async fn error_explains_a_required_password_change_or_a_missing_licence() {
    for (id, remedy) in [
        ("Base.1.8.PasswordChangeRequired", "requires a new password"),
        ("SMC.1.0.OemLicenseNotPassed", "needs a licence"),
    ] {
        let (service, mut device) = start_service_and_log_in().await;
        service.set_quirk(Quirk::Forbids(id));
        let failure = device.check_path(DEADLINE).await.unwrap_err().to_string();
        assert!(failure.contains(remedy), "{failure}");
    }
}

#[tokio::test]
async fn strict_headers_and_closed_connections_do_not_stop_a_fence() {
    for quirk in [Quirk::ChecksHeaders, Quirk::ClosesConnections] {
        let (service, mut device) = start_service_and_log_in().await;
        service.set_quirk(quirk);
        outcome::run_fence(&mut device, false).await;
        device.close(Instant::now() + DEADLINE).await;
        assert!(service.state().tokens.is_empty(), "{quirk:?}");
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn error_explains_how_to_accept_a_renewed_certificate() {
    let original = OutdatedTlsServer::start(2048, "-extfile version-3", "-tls1_2");
    for certificate in ["-extfile version-3", "-extfile own-ca", "-extfile version-3 -subj /CN=other"] {
        let renewed = OutdatedTlsServer::start(2048, certificate, "-tls1_2");
        let mut device =
            redfish_peers::device(renewed.address, Some(original.pinned()), "session", "secret", UUID);
        let failure = device.check_path(DEADLINE).await.unwrap_err().to_string();
        assert!(
            failure.contains("If the certificate was renewed") && !failure.contains("OtherError"),
            "{failure}"
        );
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn error_names_the_rejected_cipher_suite_for_every_status_code() {
    let bmc = Bmc::pyghmi();
    // BMCs reject an unsupported cipher suite with any of these RMCP+ status codes.
    for status in ["04", "06", "07", "09", "11", "12"] {
        bmc.knob("reject_suite_17", status);
        let failure = run(&mut bmc.device(CipherSuite::Suite17), DeviceCommand::Read).await.unwrap_err();
        assert!(failure.to_string().contains("cipher suite 17"), "{failure}");
    }
    assert_eq!(run(&mut bmc.device(CipherSuite::Suite3), DeviceCommand::Off).await, ACKNOWLEDGED);
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn power_command_is_retried_only_if_it_had_no_effect() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite17);
    // The IPMI completion codes mean "out of space", "initialization in progress" and "timeout".
    for (code, may_have_acted) in [("c4", false), ("d2", false), ("c3", true)] {
        bmc.knob("refuse", code);
        let before = bmc.calls("set power 0");
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(failure.to_string().contains("restart the BMC"), "{failure}");
        assert_eq!(palisade_ladder::attempt::may_have_acted(&failure), may_have_acted, "{code}");
        assert!(may_have_acted || bmc.calls("set power 0") >= before + 4, "{code}");
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_kg_key_may_be_hexadecimal() {
    let bmc = Bmc::start(Kind::Pyghmi, &Setup { kg: Some("sixteen-byte-key"), ..Setup::default() });
    let kg = format!("0x{}00000000", hex::encode("sixteen-byte-key"));
    let config = common::config(
        bmc.address,
        CipherSuite::Suite17,
        (USER, PASSWORD),
        Some(&kg),
        Privilege::Operator,
        GUID,
    );
    assert_eq!(run(&mut IpmiDriver::new(config), DeviceCommand::Off).await, ACKNOWLEDGED);
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn safe_4_bmc_without_a_guid_is_identified_by_its_mac_address() {
    let bmc =
        Bmc::start(Kind::Pyghmi, &Setup { guid: "00000000000000000000000000000000", ..Setup::default() });
    let failure = run(&mut bmc.device(CipherSuite::Suite17), DeviceCommand::Off).await.unwrap_err();
    assert!(failure.to_string().contains("`guid` with `mac`"), "{failure}");
    let settings = format!(
        "address = \"{}\"\nuser = \"{USER}\"\npassword = {{ file = \"/p\" }}\nmac = \"3C:EC:EF:12:34:56\"",
        bmc.address
    );
    let DeviceKind::Ipmi(settings) = configured("ipmi", &settings) else { unreachable!() };
    let mut device = IpmiDriver::new(IpmiConfig::new(settings, Secret::new(PASSWORD.into()), None).unwrap());
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    bmc.knob("mac", "000000000000");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    bmc.knob("mac", "3cecef123457");
    for command in [DeviceCommand::Off, DeviceCommand::Read, DeviceCommand::On] {
        assert!(matches!(run(&mut device, command).await, Err(DeviceError::WrongIdentity { .. })));
    }
    assert_eq!(bmc.calls("set power 0") + bmc.calls("set power 1"), 0);
    bmc.knob("mac", "3cecef123456");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, ACKNOWLEDGED);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    // Every path check reads the MAC address again, even in an existing session.
    bmc.knob("mac", "3cecef123457");
    assert!(matches!(device.check_path(DEADLINE).await, Err(DeviceError::WrongIdentity { .. })));
}
