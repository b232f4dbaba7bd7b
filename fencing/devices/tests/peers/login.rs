//! Logging in to real BMCs: what works, and what each kind of refusal is called. No refusal may leave an order behind.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use std::time::Duration;

use common::proxy::{Direction, Proxy};
use common::{Bmc, GUID, Kind, PASSWORD, Setup, USER, config};
use nix::sys::signal::Signal;
use outcome::within;
use palisade_config::{CipherSuite, Privilege};
use palisade_devices::FenceDriver;
use palisade_devices::ipmi::{IpmiConfig, IpmiDriver};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use tokio::time::Instant;

use crate::{common, outcome};

const DEADLINE: Duration = Duration::from_secs(4);

async fn run(device: &mut IpmiDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    within(device, command, DEADLINE).await
}

/// Tries to fence with `config` and expects a refusal before anything reached the host.
async fn refusal(bmc: &Bmc, config: IpmiConfig) -> DeviceError {
    let mut device = IpmiDriver::new(config);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(bmc.power_is_on(), "the host lost power");
    assert_eq!(bmc.calls("set power 0"), 0, "an order was sent");
    failure
}

fn with_user(bmc: &Bmc, suite: CipherSuite, user: (&str, &str), privilege: Privilege) -> IpmiConfig {
    config(bmc.address, suite, user, None, privilege, GUID)
}

/// Each BMC with each suite that it speaks.
fn all() -> Vec<(Bmc, CipherSuite)> {
    vec![
        (Bmc::sim(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite3),
        (Bmc::pyghmi(), CipherSuite::Suite17),
    ]
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_path_is_proven_with_both_suites_and_both_privileges() {
    for (bmc, suite) in all() {
        let proven = VerifiedFencePath {
            identity: DeviceIdentity(GUID.into()),
            may_fence: true,
            reading: DeviceReading::On,
        };
        for (user, privilege) in
            [((USER, PASSWORD), Privilege::Administrator), (("fencer", "fence"), Privilege::Operator)]
        {
            let mut device = IpmiDriver::new(with_user(&bmc, suite, user, privilege));
            for _ in 0..3 {
                let outcome = run(&mut device, DeviceCommand::VerifyPath).await;
                assert_eq!(
                    outcome,
                    Ok(DeviceResponse::PathVerified(proven.clone())),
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
async fn a_wrong_password_is_a_refused_login() {
    for (bmc, suite) in all() {
        let failure = refusal(&bmc, with_user(&bmc, suite, (USER, "Secret"), Privilege::Operator)).await;
        assert!(
            matches!(&failure, DeviceError::LoginRefused { step: at } if at.contains("RAKP message 2")),
            "{:?}: {failure:?}",
            bmc.kind
        );
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_wrong_user_is_a_refused_login() {
    for (bmc, suite) in all() {
        let failure = refusal(&bmc, with_user(&bmc, suite, ("nobody", PASSWORD), Privilege::Operator)).await;
        assert!(matches!(failure, DeviceError::LoginRefused { .. }), "{:?}: {failure:?}", bmc.kind);
    }
}

/// Silence does not count as a refusal: the next order would wait half a minute for nothing.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_bmc_that_is_silent_after_the_users_name_has_not_refused() {
    let bmc = Bmc::start(Kind::Pyghmi, &Setup { silent_user: true, ..Setup::default() });
    let failure =
        refusal(&bmc, with_user(&bmc, CipherSuite::Suite17, ("nobody", PASSWORD), Privilege::Operator)).await;
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("The user name is wrong")),
        "{failure:?}"
    );
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_login_of_two_seconds_a_step_works() {
    let bmc = Bmc::pyghmi();
    bmc.knob("slow_login", "2");
    let mut device = bmc.device(CipherSuite::Suite17);
    for _ in 0..2 {
        let outcome = within(&mut device, DeviceCommand::VerifyPath, Duration::from_secs(10)).await;
        assert!(outcome.is_ok(), "{outcome:?}");
        device.close(Instant::now() + DEADLINE).await;
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn kg_is_used_and_a_wrong_one_is_a_refused_login() {
    let setup = Setup { kg: Some("sixteen-byte-key"), ..Setup::default() };
    for (kind, suite) in [
        (Kind::Sim, CipherSuite::Suite3),
        (Kind::Pyghmi, CipherSuite::Suite3),
        (Kind::Pyghmi, CipherSuite::Suite17),
    ] {
        let bmc = Bmc::start(kind, &setup);
        let with_kg = |kg| config(bmc.address, suite, (USER, PASSWORD), kg, Privilege::Operator, GUID);
        for wrong in [Some("sixteen-byte-kez"), None] {
            let failure = refusal(&bmc, with_kg(wrong)).await;
            assert!(
                matches!(&failure, DeviceError::LoginRefused { step: at } if at.contains("RAKP message 4")),
                "{kind:?}: {failure:?}"
            );
        }
        let mut device = IpmiDriver::new(with_kg(setup.kg));
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{kind:?} {suite:?}");
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_user_who_may_only_look_is_a_privilege_too_low() {
    // Not on ipmi_sim: it lets any user of RMCP+ have any level (ipmitool can power off with such a user, too).
    for suite in [CipherSuite::Suite3, CipherSuite::Suite17] {
        let bmc = Bmc::pyghmi();
        // Found out by asking for the level, long before an order would be refused.
        let mut viewer = IpmiDriver::new(with_user(&bmc, suite, ("viewer", "look"), Privilege::Operator));
        let failure = run(&mut viewer, DeviceCommand::VerifyPath).await.unwrap_err();
        assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure:?}");
        let failure = refusal(&bmc, with_user(&bmc, suite, ("viewer", "look"), Privilege::Operator)).await;
        assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{:?}: {failure:?}", bmc.kind);
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_another_hosts_bmc_is_ordered_nothing_and_read_nothing() {
    for (bmc, suite) in all() {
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

/// Nothing is ordered from it, and the next try may find it with one: BMCs that have just started tell none.
#[tokio::test]
#[ignore = "needs openipmi"]
async fn safe_4_a_blank_guid_is_nobodys_and_may_be_told_later() {
    for guid in ["00000000000000000000000000000000", "ffffffffffffffffffffffffffffffff"] {
        for kind in [Kind::Sim, Kind::Pyghmi] {
            let bmc = Bmc::start(kind, &Setup { guid, ..Setup::default() });
            let failure = refusal(&bmc, bmc.config(CipherSuite::Suite3)).await;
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

/// Supermicro's boards tell their UUID in another byte order after an update of the firmware.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_guid_in_another_byte_order_is_the_same() {
    let bmc = Bmc::pyghmi();
    let mut device = bmc.device(CipherSuite::Suite3);
    for turned in ["674523a1ab89efcda123456789abcde1", "e1cdab89674523a1efcdab89674523a1"] {
        bmc.knob("guid", turned);
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{turned}");
    }
    bmc.knob("guid", "b123456789abcdefa123456789abcde1");
    assert!(matches!(
        run(&mut device, DeviceCommand::VerifyPath).await,
        Err(DeviceError::WrongIdentity { .. })
    ));
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_bmc_without_the_suite_has_no_common_cipher() {
    let bmc = Bmc::sim(); // knows no SHA-256
    let failure = refusal(&bmc, bmc.config(CipherSuite::Suite17)).await;
    assert!(matches!(failure, DeviceError::NoCommonCipher { .. }), "{failure:?}");
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_bmc_that_answers_with_another_suite_is_not_followed() {
    for (asked, forced) in [(CipherSuite::Suite17, 3), (CipherSuite::Suite3, 17)] {
        let bmc = Bmc::start(Kind::Pyghmi, &Setup { force_suite: Some(forced), ..Setup::default() });
        let failure = refusal(&bmc, bmc.config(asked)).await;
        assert!(matches!(failure, DeviceError::NoCommonCipher { .. }), "{failure:?}");
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_closed_port_is_unreachable_and_said_soon() {
    let mut bmc = Bmc::sim();
    let mut device = bmc.device(CipherSuite::Suite3);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    bmc.stop();
    for _ in 0..2 {
        // Warm at first, cold then.
        let failure = within(&mut device, DeviceCommand::Off, Duration::from_secs(2)).await.unwrap_err();
        assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure:?}");
    }
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn a_stopped_bmc_is_no_answer_at_the_deadline() {
    for (bmc, suite) in all() {
        let mut warm = bmc.device(suite);
        assert!(run(&mut warm, DeviceCommand::VerifyPath).await.is_ok());
        bmc.signal(Signal::SIGSTOP);
        for device in [&mut warm, &mut bmc.device(suite)] {
            let started = Instant::now();
            let failure = within(device, DeviceCommand::Read, Duration::from_secs(1)).await.unwrap_err();
            let took = started.elapsed().as_millis();
            assert!(
                matches!(failure, DeviceError::NoAnswer { waited_ms } if (900..=took).contains(&waited_ms.into())),
                "{failure:?} after {took} ms"
            );
        }
        bmc.signal(Signal::SIGCONT);
        assert_eq!(
            run(&mut warm, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On)),
            "it recovers"
        );
    }
}

/// Get Session Info (section 22.20) tells the number of active sessions in its third byte.
#[tokio::test]
#[ignore = "needs openipmi and ipmitool"]
async fn a_login_whose_answer_is_lost_leaves_no_session_behind() {
    // The payload types of RAKP messages 2 and 4.
    for lost in [0x13, 0x15] {
        let (bmc, mut losses) = (Bmc::sim(), 0..2);
        let rule = move |way, datagram: &[u8]| match way {
            Direction::FromBmc if datagram[5] == lost && losses.next().is_some() => vec![],
            Direction::FromBmc | Direction::ToBmc => vec![datagram.to_vec()],
        };
        let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
        let mut device = IpmiDriver::new(config(
            proxy.address,
            CipherSuite::Suite3,
            (USER, PASSWORD),
            None,
            Privilege::Operator,
            GUID,
        ));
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
        let told =
            String::from_utf8(ipmitool.args(["raw", "0x06", "0x3d", "0"]).output().unwrap().stdout).unwrap();
        assert_eq!(told.split_whitespace().nth(2), Some("01"), "{lost:#x}: {told}");
    }
}

/// Each further Open Session is a chance to lose its answer, and with it a slot of the BMC.
#[tokio::test]
#[ignore = "needs openipmi and pyghmi"]
async fn a_check_opens_no_second_session_because_a_later_answer_is_lost() {
    // The payload types of RAKP messages 2 and 4. ipmi_sim 2.0.37 ignores a repeated message 1, so there only a new session helps.
    for (lost, bmc, reopened_max) in [(0x13, Bmc::pyghmi(), 0), (0x13, Bmc::sim(), 2), (0x15, Bmc::sim(), 0)]
    {
        let mut losses = 0..2;
        let (opens, opened) = std::sync::mpsc::channel();
        let mut is_open = false;
        let rule = move |way, datagram: &[u8]| match (way, datagram[5]) {
            (Direction::FromBmc, kind) if kind == lost && losses.next().is_some() => vec![],
            (Direction::FromBmc, 0x11) => {
                is_open = true;
                vec![datagram.to_vec()]
            }
            (Direction::ToBmc, 0x10) => {
                opens.send(is_open).unwrap();
                vec![datagram.to_vec()]
            }
            (Direction::FromBmc | Direction::ToBmc, _) => vec![datagram.to_vec()],
        };
        let proxy = Proxy::start(bmc.address, Box::new(rule)).await;
        let user = (USER, PASSWORD);
        let config = config(proxy.address, CipherSuite::Suite3, user, None, Privilege::Operator, GUID);
        IpmiDriver::new(config).check_path(DEADLINE).await.unwrap();
        let reopened = opened.try_iter().filter(|was_open| *was_open).count();
        assert!(reopened <= reopened_max, "{lost:#x}: {reopened}");
    }
}

/// The login and the three questions after it take longer than one `deadline`.
#[tokio::test]
#[ignore = "needs pyghmi"]
async fn a_bmc_that_needs_a_second_for_each_request_is_proven() {
    let bmc = Bmc::pyghmi();
    bmc.knob("slow_login", "0.8");
    bmc.knob("slow", "1");
    let proven = bmc.device(CipherSuite::Suite3).check_path(DEADLINE).await;
    assert!(matches!(proven, Ok(DeviceResponse::PathVerified(_))), "{proven:?}");
}
