//! Fuzzes complete IPMI sessions. The real driver runs a series of commands against a simulated BMC, over the
//! loopback interface and in simulated time. The fuzzer's input chooses both the commands and the BMC's
//! behaviour.

use std::cell::RefCell;
use std::time::Duration;

use palisade_config::{CipherSuite, DeviceKind};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::fuzz::{FuzzInput, assert_printable};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::super::session::MAX_POWER_COMMAND_TRANSMISSIONS;
use super::super::{IpmiConfig, IpmiDriver};
use super::bmc::{BmcTranscript, GUID, PASSWORD, ScriptedBmc, USER};
use crate::configured::configured;
use crate::{FenceDriver, Secret, Warrant};

/// The number of commands in one run.
const COMMAND_COUNT: usize = 6;
/// The time limit for one command, which allows for several logins and all retransmissions.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times the driver may retry a power command because the BMC is busy.
const MAX_BUSY_RETRIES: usize = 3;

/// Checks that, whatever the BMC does:
/// - every command ends by its deadline,
/// - the driver reports only power states that the BMC has sent in an authenticated response,
/// - no power command goes to a BMC with another GUID, and
/// - the number of retransmissions is bounded.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn ipmi_dialogue(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let setup = bytes.read_u8();
    let commands: [u8; COMMAND_COUNT] = bytes.read_array();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.expect("failed to create the runtime").block_on(async {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("failed to create the socket");
        let suite = if setup & 1 == 0 { CipherSuite::Suite3 } else { CipherSuite::Suite17 };
        let guid = if setup & 0xf0 == 0xf0 { [0xb2; 16] } else { GUID };
        let bmc = RefCell::new(ScriptedBmc::new(suite, guid, bytes));
        let address = socket.local_addr().expect("failed to get the socket's address");
        let hex = hex::encode(GUID);
        let settings = format!(
            "address = \"{address}\"\nuser = \"{USER}\"\npassword = {{ file = \"/p\" }}\nguid = \"{hex}\"\ncipher_suite = {}",
            suite.number()
        );
        let DeviceKind::Ipmi(settings) = configured("ipmi", &settings) else { unreachable!() };
        let config = IpmiConfig::new(settings, Secret::new(PASSWORD.to_vec()), None);
        let mut driver = IpmiDriver::new(config.expect("the configuration should be valid"));
        tokio::select! {
            // A fixed polling order makes each run reproducible.
            biased;
            () = serve(&socket, &bmc) => {}
            () = run_commands(&mut driver, &commands, &bmc) => {}
        }
    });
}

async fn serve(socket: &UdpSocket, bmc: &RefCell<ScriptedBmc<'_>>) {
    let mut buffer = [0; 1024];
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        let responses = bmc.borrow_mut().handle_datagram(&buffer[..len]);
        for response in responses {
            // The driver may already have closed this socket, which does not matter to the BMC.
            let _ = socket.send_to(&response, from).await;
        }
    }
}

async fn run_commands(driver: &mut IpmiDriver, commands: &[u8], bmc: &RefCell<ScriptedBmc<'_>>) {
    let mut previous_reading = None;
    for selector in commands {
        let command = match selector % 4 {
            0 => DeviceCommand::Off,
            1 => DeviceCommand::Read,
            2 => DeviceCommand::VerifyPath,
            _ => DeviceCommand::On,
        };
        bmc.borrow_mut().transcript = BmcTranscript::default();
        let started = Instant::now();
        let result = driver.run(command, Warrant::from(started + COMMAND_TIMEOUT)).await;
        let elapsed = started.elapsed();
        // Let the BMC process the last datagram that the driver has sent.
        tokio::task::yield_now().await;
        assert!(elapsed <= COMMAND_TIMEOUT + Duration::from_millis(1), "{command:?} took {elapsed:?}");
        check_result(command, &result, previous_reading, &bmc.borrow());
        previous_reading = if let Ok(DeviceResponse::Reading(power)) = result { Some(power) } else { None };
    }
    driver.close(Instant::now() + COMMAND_TIMEOUT).await;
}

/// Compares the driver's result with the BMC's transcript. `previous_reading` is the result of the previous
/// command, from which the driver may conclude that the power is already in the target state.
fn check_result(
    command: DeviceCommand,
    result: &Result<DeviceResponse, DeviceError>,
    previous_reading: Option<DeviceReading>,
    bmc: &ScriptedBmc<'_>,
) {
    let transcript = &bmc.transcript;
    let is_on_command = command == DeviceCommand::On;
    let target_state = if is_on_command { DeviceReading::On } else { DeviceReading::Off };
    assert!(
        bmc.has_sent_guid || transcript.received_commands.is_empty(),
        "SAFE-4: a power command was sent to a BMC that had not proven its GUID"
    );
    assert!(
        transcript.received_commands.len() <= MAX_POWER_COMMAND_TRANSMISSIONS as usize + MAX_BUSY_RETRIES,
        "the power command was sent {} times",
        transcript.received_commands.len()
    );
    match command {
        DeviceCommand::Off | DeviceCommand::On => {
            assert!(transcript.received_commands.iter().all(|received_on| *received_on == is_on_command))
        }
        DeviceCommand::Read | DeviceCommand::VerifyPath => assert!(
            transcript.received_commands.is_empty(),
            "a power command was sent, although only the power state was requested"
        ),
    }
    match result {
        Ok(DeviceResponse::Acknowledged) => assert!(
            transcript.acknowledged_commands.contains(&is_on_command),
            "the driver reported an acknowledgement that the BMC has not sent"
        ),
        Ok(DeviceResponse::AlreadyInState) => assert!(
            transcript.readings.contains(&target_state) || previous_reading == Some(target_state),
            "SAFE-4: the driver reported a power state that the BMC has not sent"
        ),
        Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => {}
        Ok(DeviceResponse::Reading(power)) => assert!(
            transcript.readings.contains(power),
            "SAFE-4: the driver reported the power state {power:?}, which the BMC has not sent"
        ),
        Ok(DeviceResponse::PathVerified(path)) => {
            assert!(bmc.has_sent_guid && path.may_fence);
            assert_eq!(path.identity.0, "a1".repeat(16));
        }
        Err(error) => assert_printable(error),
    }
}
