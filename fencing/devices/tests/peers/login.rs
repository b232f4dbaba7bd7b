//! Tests IPMI logins against emulated BMCs: which logins succeed, and which error each kind of failure
//! produces. No power command may reach the host after a failed login.
//!
//! An IPMI 2.0 login consists of an Open Session request and its response, followed by the RAKP messages 1 to
//! 4, which authenticate both sides. A *path check* (`VerifyPath`) logs in and verifies the BMC's identity
//! without switching anything. A *knob* is a named option that changes how an emulated BMC behaves.

use std::time::Duration;

use common::proxy::{Direction, Proxy};
use common::{Bmc, GUID, Kind, PASSWORD, Setup, USER, config, device_at};
use nix::sys::signal::Signal;
use outcome::run_within;
use palisade_config::{CipherSuite, Privilege};
use palisade_devices::FenceDriver;
use palisade_devices::ipmi::{IpmiConfig, IpmiDriver};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::Instant;

use crate::{common, outcome};

const DEADLINE: Duration = Duration::from_secs(4);

/// The offset of the payload type in an RMCP+ datagram.
const PAYLOAD_TYPE_OFFSET: usize = 5;
// The payload types of the login messages.
const OPEN_SESSION_REQUEST: u8 = 0x10;
const OPEN_SESSION_RESPONSE: u8 = 0x11;
const RAKP_2: u8 = 0x13;
const RAKP_4: u8 = 0x15;

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    run_within(device, command, DEADLINE).await
}

/// Sends an off command with `config`, asserts that the command fails without reaching the host, and returns
/// the error.
async fn expect_off_to_fail(bmc: &Bmc, config: IpmiConfig) -> DeviceError {
    let mut device = IpmiDriver::new(config);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(bmc.power_is_on(), "the host lost power");
    assert_eq!(bmc.calls("set power 0"), 0, "a power-off command was sent");
    failure
}

fn config_with_user(bmc: &Bmc, suite: CipherSuite, user: (&str, &str), privilege: Privilege) -> IpmiConfig {
    config(bmc.address, suite, user, None, privilege, GUID)
}

/// Starts one BMC for each supported combination of emulator and cipher suite.
fn start_all_bmcs() -> Vec<(Bmc, CipherSuite)> {
    vec![
        (Bmc::sim(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite17),
    ]
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn login_succeeds_with_each_suite_and_privilege() {
    for (bmc, suite) in start_all_bmcs() {
        let verified = VerifiedFencePath {
            identity: DeviceIdentity(GUID.into()),
            may_fence: true,
            reading: DeviceReading::On,
        };
        for (user, privilege) in
            [((USER, PASSWORD), Privilege::Administrator), (("fencer", "fence"), Privilege::Operator)]
        {
            let mut device = IpmiDriver::new(config_with_user(&bmc, suite, user, privilege));
            for _ in 0..3 {
                let outcome = run(&mut device, DeviceCommand::VerifyPath).await;
                assert_eq!(
                    outcome,
                    Ok(DeviceResponse::PathVerified(verified.clone())),
                    "{:?} {suite:?}",
                    bmc.kind
                );
            }
            device.close(Instant::now() + DEADLINE).await;
        }
        assert_eq!(bmc.calls("set power 0"), 0);
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn wrong_password_is_reported_as_a_refused_login() {
    for (bmc, suite) in start_all_bmcs() {
        let failure =
            expect_off_to_fail(&bmc, config_with_user(&bmc, suite, (USER, "Secret"), Privilege::Operator))
                .await;
        assert!(
            matches!(&failure, DeviceError::LoginRefused { step } if step.contains("RAKP message 2")),
            "{:?}: {failure:?}",
            bmc.kind
        );
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn unknown_user_is_reported_as_a_refused_login() {
    for (bmc, suite) in start_all_bmcs() {
        let failure = expect_off_to_fail(
            &bmc,
            config_with_user(&bmc, suite, ("nobody", PASSWORD), Privilege::Operator),
        )
        .await;
        assert!(matches!(failure, DeviceError::LoginRefused { .. }), "{:?}: {failure:?}", bmc.kind);
    }
}

/// The task that runs a driver holds back commands for 30 seconds after refused logins. A BMC that merely
/// stays silent must not cause this delay.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn silence_after_the_user_name_is_not_reported_as_a_refused_login() {
    let bmc = Bmc::start(Kind::Pyghmi, &Setup { ignores_unknown_users: true, ..Setup::default() });
    let failure = expect_off_to_fail(
        &bmc,
        config_with_user(&bmc, CipherSuite::Suite17, ("nobody", PASSWORD), Privilege::Operator),
    )
    .await;
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("The user name is wrong")),
        "{failure:?}"
    );
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn login_succeeds_when_each_step_takes_two_seconds() {
    let bmc = Bmc::pyghmi();
    bmc.knob("slow_login", "2");
    let mut device = bmc.device(CipherSuite::Suite17);
    for _ in 0..2 {
        let outcome = run_within(&mut device, DeviceCommand::VerifyPath, Duration::from_secs(10)).await;
        assert!(outcome.is_ok(), "{outcome:?}");
        device.close(Instant::now() + DEADLINE).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn login_requires_the_correct_kg_key() {
    let setup = Setup { kg: Some("sixteen-byte-key"), ..Setup::default() };
    for (kind, suite) in [
        (Kind::Sim, CipherSuite::Suite3),
        (Kind::Pyghmi, CipherSuite::Suite3),
        (Kind::Pyghmi, CipherSuite::Suite17),
    ] {
        let bmc = Bmc::start(kind, &setup);
        let with_kg = |kg| config(bmc.address, suite, (USER, PASSWORD), kg, Privilege::Operator, GUID);
        for wrong_kg in [Some("sixteen-byte-kez"), None] {
            let failure = expect_off_to_fail(&bmc, with_kg(wrong_kg)).await;
            assert!(
                matches!(&failure, DeviceError::LoginRefused { step } if step.contains("RAKP message 4")),
                "{kind:?}: {failure:?}"
            );
        }
        let mut device = IpmiDriver::new(with_kg(setup.kg));
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{kind:?} {suite:?}");
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn read_only_user_is_reported_as_privilege_too_low() {
    // This test skips `ipmi_sim`, which grants any privilege level to any RMCP+ user. With that emulator,
    // even ipmitool can power off the host with a read-only account.
    for suite in [CipherSuite::Suite3, CipherSuite::Suite17] {
        let bmc = Bmc::pyghmi();
        // The path check requests the privilege level, so it finds the problem before a fence is needed.
        let mut viewer =
            IpmiDriver::new(config_with_user(&bmc, suite, ("viewer", "look"), Privilege::Operator));
        let failure = run(&mut viewer, DeviceCommand::VerifyPath).await.unwrap_err();
        assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure:?}");
        let failure =
            expect_off_to_fail(&bmc, config_with_user(&bmc, suite, ("viewer", "look"), Privilege::Operator))
                .await;
        assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{:?}: {failure:?}", bmc.kind);
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_bmc_of_another_host_is_neither_switched_nor_read() {
    for (bmc, suite) in start_all_bmcs() {
        let other = "b123456789abcdefa123456789abcde1";
        let config = config(bmc.address, suite, (USER, PASSWORD), None, Privilege::Operator, other);
        let mut device = IpmiDriver::new(config);
        for command in [DeviceCommand::Off, DeviceCommand::VerifyPath, DeviceCommand::Read, DeviceCommand::On]
        {
            let failure = run(&mut device, command).await.unwrap_err();
            let expected = DeviceError::WrongIdentity {
                expected: DeviceIdentity(other.into()),
                found: DeviceIdentity(GUID.into()),
            };
            assert_eq!(failure, expected, "{:?} {command:?}", bmc.kind);
        }
        assert!(bmc.power_is_on() && bmc.calls("set power 0") + bmc.calls("set power 1") == 0);
    }
}

/// A BMC that has just started may report a blank GUID. Such a BMC gets no power command, but a later attempt
/// can succeed.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_bmc_with_a_blank_guid_is_refused_until_it_reports_one() {
    for guid in ["00000000000000000000000000000000", "ffffffffffffffffffffffffffffffff"] {
        for kind in [Kind::Sim, Kind::Pyghmi] {
            let bmc = Bmc::start(kind, &Setup { guid, ..Setup::default() });
            let failure = expect_off_to_fail(&bmc, bmc.config(CipherSuite::Suite3)).await;
            assert!(
                matches!(&failure, DeviceError::Refused { code } if code.contains("has no GUID")),
                "{kind:?}: {failure:?}"
            );
        }
    }
    let bmc =
        Bmc::start(Kind::Pyghmi, &Setup { guid: "00000000000000000000000000000000", ..Setup::default() });
    let mut device = bmc.device(CipherSuite::Suite3);
    bmc.knob("guid", "none");
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    bmc.knob("guid", GUID);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
}

/// Supermicro BMCs report their GUID in a different byte order after a firmware update.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn guid_in_another_byte_order_is_accepted() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite3);
    for reordered in ["674523a1ab89efcda123456789abcde1", "e1cdab89674523a1efcdab89674523a1"] {
        bmc.knob("guid", reordered);
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{reordered}");
    }
    bmc.knob("guid", "b123456789abcdefa123456789abcde1");
    assert!(matches!(
        run(&mut device, DeviceCommand::VerifyPath).await,
        Err(DeviceError::WrongIdentity { .. })
    ));
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn unsupported_cipher_suite_is_reported_as_no_common_cipher() {
    let bmc = Bmc::sim(); // `ipmi_sim` lacks SHA-256, which suite 17 needs.
    let failure = expect_off_to_fail(&bmc, bmc.config(CipherSuite::Suite17)).await;
    assert!(matches!(failure, DeviceError::NoCommonCipher { .. }), "{failure:?}");
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn login_fails_if_the_bmc_selects_another_cipher_suite() {
    for (requested, forced) in [(CipherSuite::Suite17, 3), (CipherSuite::Suite3, 17)] {
        let bmc = Bmc::start(Kind::Pyghmi, &Setup { force_suite: Some(forced), ..Setup::default() });
        let failure = expect_off_to_fail(&bmc, bmc.config(requested)).await;
        assert!(matches!(failure, DeviceError::NoCommonCipher { .. }), "{failure:?}");
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn closed_port_is_reported_as_unreachable() {
    let mut bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.stop();
    for _ in 0..2 {
        // The first attempt uses the open session, and the second one has to log in.
        let failure = run_within(&mut device, DeviceCommand::Off, Duration::from_secs(2)).await.unwrap_err();
        assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure:?}");
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn frozen_bmc_is_reported_as_no_answer_at_the_deadline() {
    for (bmc, suite) in start_all_bmcs() {
        let mut logged_in = bmc.device(suite);
        assert!(run(&mut logged_in, DeviceCommand::VerifyPath).await.is_ok());
        bmc.signal(Signal::SIGSTOP);
        for device in [&mut logged_in, &mut bmc.device(suite)] {
            let started = Instant::now();
            let failure = run_within(device, DeviceCommand::Read, Duration::from_secs(1)).await.unwrap_err();
            let elapsed_ms = started.elapsed().as_millis();
            assert!(
                matches!(failure, DeviceError::NoAnswer { waited_ms } if (900..=elapsed_ms).contains(&waited_ms.into())),
                "{failure:?} after {elapsed_ms} ms"
            );
        }
        bmc.signal(Signal::SIGCONT);
        assert_eq!(
            run(&mut logged_in, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            "the driver must recover"
        );
    }
}

#[tokio::test]
#[ignore = "needs openipmi and ipmitool"]
async fn lost_login_response_does_not_leak_a_session() {
    for lost_type in [RAKP_2, RAKP_4] {
        let bmc = Bmc::sim();
        let mut losses_left = 2;
        let rule = move |direction, datagram: &[u8]| {
            if direction == Direction::FromBmc
                && datagram[PAYLOAD_TYPE_OFFSET] == lost_type
                && losses_left > 0
            {
                losses_left -= 1;
                return vec![];
            }
            vec![datagram.to_vec()]
        };
        let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
        let mut device = device_at(proxy.address, CipherSuite::Suite3);
        device.check_path(DEADLINE).await.unwrap();
        device.close(Instant::now() + DEADLINE).await;
        let mut ipmitool = std::process::Command::new("ipmitool");
        ipmitool.args([
            "-I",
            "lanplus",
            "-C3",
            "-H",
            "127.0.0.1",
            "-U",
            USER,
            "-P",
            PASSWORD,
            "-p",
            &bmc.address.port().to_string(),
        ]);
        // The third byte of the response to Get Session Info (IPMI 2.0, section 22.20) is the number of
        // active sessions. Only ipmitool's own session should be left.
        let session_info =
            String::from_utf8(ipmitool.args(["raw", "0x06", "0x3d", "0"]).output().unwrap().stdout).unwrap();
        assert_eq!(session_info.split_whitespace().nth(2), Some("01"), "{lost_type:#x}: {session_info}");
    }
}

/// If the response to an Open Session request is lost, the BMC keeps a session slot occupied. The driver
/// therefore sends as few of these requests as possible.
#[tokio::test]
#[ignore = "needs openipmi and pyghmi"]
async fn path_check_avoids_a_second_session_after_a_lost_rakp_message() {
    // `ipmi_sim` 2.0.37 ignores a repeated RAKP message 1, so the driver needs a new session when message 2
    // is lost.
    for (lost_type, bmc, max_reopened) in
        [(RAKP_2, Bmc::pyghmi(), 0), (RAKP_2, Bmc::sim(), 2), (RAKP_4, Bmc::sim(), 0)]
    {
        let mut losses_left = 2;
        let (sender, open_requests) = std::sync::mpsc::channel();
        let mut has_opened_session = false;
        let rule = move |direction, datagram: &[u8]| match (direction, datagram[PAYLOAD_TYPE_OFFSET]) {
            (Direction::FromBmc, payload_type) if payload_type == lost_type && losses_left > 0 => {
                losses_left -= 1;
                vec![]
            }
            (Direction::FromBmc, OPEN_SESSION_RESPONSE) => {
                has_opened_session = true;
                vec![datagram.to_vec()]
            }
            (Direction::ToBmc, OPEN_SESSION_REQUEST) => {
                sender.send(has_opened_session).unwrap();
                vec![datagram.to_vec()]
            }
            (Direction::FromBmc | Direction::ToBmc, _) => vec![datagram.to_vec()],
        };
        let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
        device_at(proxy.address, CipherSuite::Suite3).check_path(DEADLINE).await.unwrap();
        let reopened = open_requests.try_iter().filter(|was_open| *was_open).count();
        assert!(reopened <= max_reopened, "{lost_type:#x}: {reopened}");
    }
}

/// The login and the three requests that follow it together take longer than `DEADLINE`, so `check_path` has
/// to extend its timeout.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn path_check_succeeds_when_each_request_takes_a_second() {
    let bmc = Bmc::pyghmi();
    bmc.knob("slow_login", "0.8");
    bmc.knob("slow", "1");
    let verified = bmc.device(CipherSuite::Suite3).check_path(DEADLINE).await;
    assert!(matches!(verified, Ok(DeviceResponse::PathVerified(_))), "{verified:?}");
}
