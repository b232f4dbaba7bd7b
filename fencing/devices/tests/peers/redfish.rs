//! The Redfish driver on sushy-tools' emulator and on a fake that does what real services do wrong.
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks at the variants it is about")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use crate::outcome;
use crate::redfish_peers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outcome::within;
use palisade_devices::redfish::{RedfishDriver, ServerCertificate};
use palisade_devices::sensors::{self, RemoteBmc};
use palisade_devices::{DriverContext, FenceDriver as _, Secret, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use redfish_peers::{Fake, OTHER, OldTls, SERVICE, Sushy, UUID, Wrong, device};
use tokio::sync::Notify;
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(4);

async fn run(device: &mut RedfishDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    within(device, command, DEADLINE).await
}

fn with_session(fake: &Fake) -> RedfishDriver {
    device(fake.address, None, "session", "secret", UUID)
}

#[tokio::test]
#[ignore = "needs openssl and sushy-tools"]
async fn the_emulator_switches_the_system_of_this_uuid_over_tls_in_its_own_time() {
    let sushy = Sushy::start();
    // Before the service is known, it shows its certificate.
    let shown = ServerCertificate::fetch(sushy.address).await.unwrap();
    assert_eq!((shown.pem(), shown.to_string()), (sushy.certificate(), sushy.fingerprint()));
    let tls = || Some(sushy.tls("127.0.0.1"));
    let mut a = device(sushy.address, tls(), "basic", "secret", UUID);
    let mut b = device(sushy.address, tls(), "basic", "secret", OTHER);
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut a, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert_eq!(
        (proven.identity.0, proven.may_fence, proven.reading),
        (UUID.replace('-', ""), true, DeviceReading::On)
    );
    assert_eq!(run(&mut a, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    // Accepted is not done: it takes up to eleven seconds more, and only a reading says when.
    let mut readings = vec![];
    while readings.last() != Some(&Ok(DeviceResponse::Reading(DeviceReading::Off))) {
        assert!(readings.len() < 10_000, "{:?}", readings.last());
        readings.push(run(&mut a, DeviceCommand::Read).await);
    }
    assert_eq!(
        run(&mut b, DeviceCommand::Read).await,
        Ok(DeviceResponse::Reading(DeviceReading::On)),
        "the other one stays on"
    );
    // It carries the name that is asked for, and no other.
    let mut named = device(sushy.address, Some(sushy.tls("bmc-a.example")), "basic", "secret", UUID);
    assert_eq!(run(&mut named, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    // Or it is known by its very certificate, whatever name that carries.
    let mut pinned = device(sushy.address, Some(sushy.pinned_tls("bmc-b.example")), "basic", "secret", UUID);
    assert_eq!(run(&mut pinned, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    for wrong in [sushy.tls("bmc-b.example"), sushy.strangers_tls()] {
        let mut device = device(sushy.address, Some(wrong), "basic", "secret", UUID);
        let failure = run(&mut device, DeviceCommand::On).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.starts_with("TLS: ")),
            "{failure:?}"
        );
    }
    let mut stranger = device(sushy.address, tls(), "basic", "hunter2", UUID);
    let failure = run(&mut stranger, DeviceCommand::On).await.unwrap_err();
    assert!(matches!(failure, DeviceError::LoginRefused { .. }), "{failure:?}");
    let mut lost = device(sushy.address, tls(), "basic", "secret", "4c4c4544-0051-3510-8052-00000000000c");
    assert!(
        matches!(run(&mut lost, DeviceCommand::On).await, Err(DeviceError::WrongIdentity { .. })),
        "SAFE-4"
    );
    // It has no sessions: user and password go with each request.
    let mut session = device(sushy.address, tls(), "session", "secret", UUID);
    assert!(matches!(
        run(&mut session, DeviceCommand::VerifyPath).await,
        Ok(DeviceResponse::PathVerified(_))
    ));
    let mut session = device(sushy.address, tls(), "session", "hunter2", UUID);
    assert!(matches!(
        run(&mut session, DeviceCommand::VerifyPath).await,
        Err(DeviceError::LoginRefused { .. })
    ));
}

#[tokio::test]
async fn one_session_and_one_connection_serve_many_commands_and_are_given_back() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    for _ in 0..3 {
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off))
        );
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
    }
    assert_eq!(fake.counts(), (1, 1, 6));
    device.close(Instant::now() + DEADLINE).await;
    assert!(fake.state().tokens.is_empty(), "the session is deleted");
}

#[tokio::test]
async fn a_reader_of_sensors_takes_one_session_and_reads_only_its_own_system() {
    let fake = Fake::start().await;
    let reader = |uuid: &str| {
        let settings = format!(
            "address = \"{}\"\nuser = \"admin\"\npassword = {{ file = \"/p\" }}\nauth = \"session\"\nuuid = \"{uuid}\"\ninsecure_http = true",
            fake.address
        );
        let cluster = crate::configured::cluster_with("redfish", &settings);
        let device = &cluster.devices[0];
        let load = |_: &_| Ok(Secret::new(b"secret".to_vec()));
        let around = DriverContext {
            load_secret: &load,
            read_file: &|path| std::fs::read(path),
            cluster: &cluster,
            fenced_host: device.target_host,
            local_host: None,
        };
        let Some(Ok(RemoteBmc::Redfish(reader))) = sensors::open(device, &around) else {
            panic!("no reader")
        };
        reader
    };
    let mut own = reader(UUID);
    let system = own.find_system_path(DEADLINE).await.unwrap();
    assert_eq!(own.get(&system, DEADLINE).await.unwrap().unwrap()["PowerState"], "On");
    assert_eq!(own.get("/redfish/v1/Chassis/none", DEADLINE).await, Ok(None));
    assert_eq!(fake.counts(), (1, 1, 0));
    // The reader has the last free session, and is in the middle of a request.
    fake.goes(Wrong::NoSessionLeft(503));
    fake.state().slow_reading = Some(Arc::new(Notify::new()));
    assert!(own.get(&system, Duration::from_millis(300)).await.is_err());
    fake.state().slow_reading = None;
    assert_eq!(run(&mut with_session(&fake), DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    own.close(DEADLINE).await;
    assert!(fake.state().tokens.is_empty(), "the session is deleted");
    assert!(matches!(reader(OTHER).find_system_path(DEADLINE).await, Err(DeviceError::WrongIdentity { .. })));
}

/// SAFE-4: a reading, the order, and two readings after it. Each further request delays the recovery.
#[tokio::test]
async fn a_fence_takes_four_requests() {
    let mut requests = Vec::new();
    // The last two are known only by the UUID of their service, as with OpenBMC.
    for (power, uuid, identity) in
        [("On", UUID, UUID), ("Off", UUID, UUID), ("On", "", SERVICE), ("Off", "", SERVICE)]
    {
        let fake = Fake::start().await;
        fake.goes(Wrong::RefusesSame);
        fake.state().power = power;
        fake.state().uuid = uuid;
        let mut device = device(fake.address, None, "session", "secret", identity);
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
        fake.state().requests = 0;
        outcome::fence(&mut device, power == "Off").await;
        requests.push(fake.state().requests);
    }
    assert_eq!(requests, [4; 4]);
}

/// SAFE-4: it must show the configured identity all the same.
#[tokio::test]
async fn an_order_uses_the_reading_that_the_ladder_has_not_waited_for() {
    for (uuid, requests) in [(UUID, 2), (OTHER, 1)] {
        let fake = Fake::start().await;
        let mut device = with_session(&fake);
        assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
        let go = Arc::new(Notify::new());
        fake.state().slow_reading = Some(Arc::clone(&go));
        fake.state().uuid = uuid;
        fake.state().requests = 0;
        assert!(within(&mut device, DeviceCommand::Read, Duration::from_millis(300)).await.is_err());
        fake.state().slow_reading = None;
        go.notify_one();
        assert_eq!(run(&mut device, DeviceCommand::Off).await.is_ok(), uuid == UUID);
        assert_eq!(fake.state().requests, requests);
    }
}

#[tokio::test]
async fn safe_4_the_service_shows_its_uuid_in_each_session_and_at_each_test() {
    let fake = Fake::start().await;
    fake.state().uuid = "";
    let mut device = device(fake.address, None, "session", "secret", SERVICE);
    let mut requests = async |command| {
        fake.state().requests = 0;
        assert!(run(&mut device, command).await.is_ok());
        fake.state().requests
    };
    requests(DeviceCommand::VerifyPath).await;
    assert_eq!((requests(DeviceCommand::Read).await, requests(DeviceCommand::VerifyPath).await), (1, 2));
    fake.state().tokens.clear();
    assert_eq!(
        requests(DeviceCommand::Read).await,
        5,
        "the rejected one, two to log in, the system, the service"
    );
}

#[tokio::test]
async fn safe_4_no_order_relies_on_a_reading_that_a_later_one_contradicts() {
    for later in [DeviceCommand::Read, DeviceCommand::VerifyPath] {
        let fake = Fake::start().await;
        let mut device = with_session(&fake);
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::On))
        );
        fake.state().uuid = OTHER;
        for command in [later, DeviceCommand::Off] {
            assert!(matches!(run(&mut device, command).await, Err(DeviceError::WrongIdentity { .. })));
        }
        assert!(fake.state().orders.is_empty());
    }
}

#[tokio::test]
async fn a_session_that_has_ended_is_opened_anew_within_the_command() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    fake.state().tokens.clear();
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(fake.counts(), (2, 1, 1));
}

#[tokio::test]
async fn a_login_that_outlasts_its_command_serves_the_next_one_or_is_given_back() {
    let fake = Fake::start().await;
    let go = Arc::new(Notify::new());
    fake.state().slow_login = Some(Arc::clone(&go));
    let short = Duration::from_millis(300);
    let mut device = with_session(&fake);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Read] {
        assert!(matches!(within(&mut device, command, short).await, Err(DeviceError::NoAnswer { .. })));
    }
    assert_eq!(fake.counts(), (0, 1, 0), "one login is under way, not two");
    go.notify_one();
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(fake.counts(), (1, 1, 1));
    // Whoever leaves in the middle of one waits for it, and gives the session back.
    let mut device = with_session(&fake);
    assert!(within(&mut device, DeviceCommand::VerifyPath, short).await.is_err());
    go.notify_one();
    device.close(Instant::now() + DEADLINE).await;
    assert_eq!(fake.state().tokens, ["token-1"]);
}

#[tokio::test]
async fn a_reading_that_outlasts_its_command_does_not_cost_the_connection() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let go = Arc::new(Notify::new());
    fake.state().slow_reading = Some(Arc::clone(&go));
    let short = Duration::from_millis(300);
    assert!(within(&mut device, DeviceCommand::Read, short).await.is_err());
    fake.state().slow_reading = None;
    go.notify_one();
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(fake.counts(), (1, 1, 1), "one login, one connection");
    // One that was forgotten on its way is given up, within the command.
    fake.goes(Wrong::ForgetsIdle);
    assert!(run(&mut device, DeviceCommand::Read).await.is_ok());
}

#[tokio::test]
async fn without_a_free_session_user_and_password_go_with_each_request() {
    for status in [503, 400] {
        let fake = Fake::start().await;
        fake.goes(Wrong::NoSessionLeft(status));
        let mut device = with_session(&fake);
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{status}");
        assert_eq!(fake.counts(), (0, 1, 1));
    }
}

#[tokio::test]
async fn a_service_that_refuses_sessions_takes_user_and_password() {
    for status in [400, 401, 403, 404, 405, 501] {
        let fake = Fake::start().await;
        fake.goes(Wrong::RefusesSessions(status));
        let mut device = with_session(&fake);
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{status}");
    }
}

#[tokio::test]
async fn an_order_too_soon_after_the_last_one_is_given_again() {
    let fake = Fake::start().await;
    fake.goes(Wrong::TryAgain);
    assert_eq!(run(&mut with_session(&fake), DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(fake.state().orders, ["ForceOff", "ForceOff"]);
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn what_is_old_about_the_tls_of_a_bmc_is_named_with_the_way_out() {
    for (bits, certificate, server, cause) in [
        (2048, "-extfile version-3", "-tls1_1 -cipher DEFAULT@SECLEVEL=0", "only TLS 1.1"),
        (2048, "-extfile version-3", "-tls1_2 -cipher AES128-GCM-SHA256", "RSA key exchange"),
        (2048, "-extfile version-3", "-tls1_2 -cipher ECDHE-RSA-AES128-SHA256", "CBC"),
        (2048, "", "-tls1_2", "X.509 version 1"),
        (1024, "-extfile version-3", "-tls1_2 -cipher DEFAULT@SECLEVEL=0", "less than 2048 bits"),
    ] {
        let old = OldTls::start(bits, certificate, server);
        let mut device = device(old.address, Some(old.pinned()), "session", "secret", UUID);
        for failure in [
            run(&mut device, DeviceCommand::VerifyPath).await.unwrap_err(),
            ServerCertificate::fetch(old.address).await.unwrap_err(),
        ] {
            let words = failure.to_string();
            assert!(words.contains(cause) && words.contains("kind = \"ipmi\""), "{cause}: {words}");
            assert_eq!(words.contains("TLS 1.1"), cause.contains("TLS 1.1"), "{words}");
        }
    }
}

#[tokio::test]
async fn safe_4_a_system_without_a_uuid_is_known_by_its_service_or_its_serial_number() {
    let fake = Fake::start().await;
    fake.state().uuid = "";
    let off = async |identity| {
        run(&mut device(fake.address, None, "basic", "secret", identity), DeviceCommand::Off).await
    };
    let untold = off(UUID).await.unwrap_err().to_string();
    assert!(untold.contains(&format!("uuid = \"{}\"", SERVICE.replace('-', ""))), "{untold}");
    assert!(matches!(off("serial HA19070098").await, Err(DeviceError::WrongIdentity { .. })));
    assert!(fake.state().orders.is_empty());
    for identity in [SERVICE, "serial HA19070097"] {
        assert_eq!(off(identity).await, Ok(DeviceResponse::Acknowledged), "{identity}");
    }
    fake.state().wrong = Wrong::EmptySlot;
    assert!(off(SERVICE).await.unwrap_err().to_string().contains("write its path in `system`"));
    fake.state().wrong = Wrong::Nothing;
    // The service stands only for a system that has no UUID of its own.
    fake.state().uuid = OTHER;
    assert!(matches!(off(SERVICE).await, Err(DeviceError::WrongIdentity { .. })));
}

#[tokio::test]
async fn what_real_services_do_otherwise_is_understood() {
    // A slash at the end of everything, also of what is sent; null for absent; a place told in the body.
    for wrong in [Wrong::Slashes, Wrong::PlaceInBody, Wrong::EmptySlot, Wrong::Compresses, Wrong::HidesRoot] {
        let fake = Fake::start().await;
        fake.goes(wrong);
        let mut device = with_session(&fake);
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged), "{wrong:?}");
        assert_eq!(
            run(&mut device, DeviceCommand::Read).await,
            Ok(DeviceResponse::Reading(DeviceReading::Off)),
            "{wrong:?}"
        );
        assert_eq!(fake.state().orders, ["ForceOff"]);
        device.close(Instant::now() + DEADLINE).await;
        assert!(fake.state().tokens.is_empty(), "{wrong:?}");
        // The port is not the one that the scheme implies.
        assert_eq!(fake.state().host, fake.address.to_string());
    }
    // Only what would change something is allowed.
    let fake = Fake::start().await;
    fake.goes(Wrong::AllowsChanges);
    let mut device = with_session(&fake);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert!(proven.may_fence && proven.reading == DeviceReading::Off);
    fake.goes(Wrong::Nulls);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert!(matches!(run(&mut device, DeviceCommand::On).await, Err(DeviceError::Refused { .. })));
}

#[tokio::test]
async fn safe_4_two_systems_of_one_uuid_are_neither_read_nor_switched() {
    let fake = Fake::start().await;
    fake.goes(Wrong::Twins);
    let mut device = with_session(&fake);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("Systems/2")), "{failure:?}");
    assert!(fake.state().orders.is_empty());
}

#[tokio::test]
async fn a_login_without_rights_is_no_wrong_password() {
    let fake = Fake::start().await;
    fake.goes(Wrong::NoRights);
    let mut device = with_session(&fake);
    fake.state().tokens.clear();
    // The root is free to read, here too.
    let failure = run(&mut device, DeviceCommand::VerifyPath).await.unwrap_err();
    assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure:?}");
}

#[tokio::test]
async fn safe_4_another_systems_power_is_neither_read_nor_switched() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    // The board was replaced, or the address now is another host's.
    for uuid in [OTHER, "00000000-0000-0000-0000-000000000000", ""] {
        fake.state().uuid = uuid;
        for command in [DeviceCommand::Off, DeviceCommand::Read, DeviceCommand::On, DeviceCommand::VerifyPath]
        {
            let failure = run(&mut device, command).await.unwrap_err();
            match uuid {
                OTHER => assert!(matches!(failure, DeviceError::WrongIdentity { .. }), "{failure:?}"),
                // It says nothing, and may yet: no reason to give up on it.
                _ => assert!(matches!(failure, DeviceError::Refused { .. }), "{failure:?}"),
            }
        }
    }
    assert!(fake.state().orders.is_empty());
}

#[tokio::test]
async fn safe_4_a_service_is_reported_as_it_reads() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    fake.goes(Wrong::Lies);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    fake.state().power = "PoweringOff";
    assert_eq!(
        run(&mut device, DeviceCommand::Read).await,
        Ok(DeviceResponse::Reading(DeviceReading::Unknown))
    );
}

#[tokio::test]
async fn a_refusal_counts_as_already_so_only_if_the_service_reads_so() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    fake.goes(Wrong::RefusesSame);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    fake.goes(Wrong::Refuses(409));
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("409") && code.contains("not now")),
        "{failure:?}"
    );
    fake.goes(Wrong::Refuses(403));
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::PrivilegeTooLow { .. })));
    // A code that speaks of something else is never taken so; whoever gave up midway may have passed the order on.
    fake.state().power = "Off";
    fake.goes(Wrong::Refuses(404));
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })));
    for status in [502, 503, 504, 408] {
        fake.goes(Wrong::Refuses(status));
        assert!(
            matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::MalformedResponse { .. })),
            "{status}"
        );
    }
}

#[tokio::test]
async fn an_order_is_sent_once_whatever_becomes_of_its_answer() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    fake.goes(Wrong::DropsOrder);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure:?}");
    assert_eq!(fake.state().orders, ["ForceOff"]);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
}

#[tokio::test]
async fn a_service_that_cannot_force_off_is_no_way_to_fence() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    fake.goes(Wrong::OnlyGraceful);
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert!(!proven.may_fence);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("GracefulShutdown")),
        "{failure:?}"
    );
    fake.goes(Wrong::Elsewhere);
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::MalformedResponse { .. })));
    fake.goes(Wrong::Neighbours);
    assert!(matches!(run(&mut device, DeviceCommand::Off).await, Err(DeviceError::Refused { .. })), "SAFE-4");
    assert!(fake.state().orders.is_empty());
}

/// Each way of a service to fail has a name, and none outlasts the deadline.
#[tokio::test]
async fn every_fault_is_named_within_the_deadline() {
    let name = |failure: &DeviceError| match failure {
        DeviceError::NoAnswer { .. } => "no answer",
        DeviceError::Unreachable { .. } => "unreachable",
        DeviceError::MalformedResponse { .. } => "garbage",
        DeviceError::LoginRefused { .. } => "login refused",
        other => panic!("{other:?}"),
    };
    let table = [
        (Wrong::Silent, "no answer"),
        (Wrong::Half, "garbage"),
        (Wrong::Babbles, "garbage"),
        (Wrong::NoJson, "garbage"),
        (Wrong::Endless, "garbage"),
    ];
    let wait = Duration::from_millis(500);
    for (wrong, expected) in table {
        for fresh in [true, false] {
            let fake = Fake::start().await;
            let mut device = with_session(&fake);
            if !fresh {
                assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
            }
            fake.goes(wrong);
            for command in [DeviceCommand::Read, DeviceCommand::Off, DeviceCommand::VerifyPath] {
                let failure = within(&mut device, command, wait).await.unwrap_err();
                assert_eq!(name(&failure), expected, "{wrong:?}, {command:?}: {failure}");
            }
            assert!(fake.state().orders.is_empty());
            // And it is over with the fault.
            fake.goes(Wrong::Nothing);
            assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        }
    }
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut nobody = device(closed, None, "session", "secret", UUID);
    assert_eq!(name(&run(&mut nobody, DeviceCommand::VerifyPath).await.unwrap_err()), "unreachable");
    let fake = Fake::start().await;
    let mut stranger = device(fake.address, None, "session", "hunter2", UUID);
    let failure = run(&mut stranger, DeviceCommand::Off).await.unwrap_err();
    assert_eq!(name(&failure), "login refused");
    assert!(!format!("{failure} {failure:?}").contains("hunter2"), "SAFE-6");
}

#[tokio::test]
async fn safe_2_an_order_without_a_quorum_is_not_sent() {
    let fake = Fake::start().await;
    let mut device = with_session(&fake);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let send_deadline = SendDeadline::new(u64::MAX, || 1);
    send_deadline.expire();
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    assert_eq!(device.run(DeviceCommand::Off, warrant).await, Err(DeviceError::Cancelled));
    assert!(fake.state().orders.is_empty());
    // It ends while the order's own connection is being made: it is looked at a first time when the order begins, and then
    // when that connection stands.
    static LOOKS: AtomicU64 = AtomicU64::new(0);
    let fake = Fake::start().await;
    fake.goes(Wrong::Closes);
    let mut device = with_session(&fake);
    assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok());
    let send_deadline = SendDeadline::new(1, || LOOKS.fetch_add(1, Ordering::Relaxed));
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    assert_eq!(device.run(DeviceCommand::Off, warrant).await, Err(DeviceError::Cancelled));
    assert_eq!(LOOKS.load(Ordering::Relaxed), 2);
    assert!(fake.state().orders.is_empty());
}
