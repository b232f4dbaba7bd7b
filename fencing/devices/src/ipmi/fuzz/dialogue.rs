//! Whole dialogues: the driver against a BMC that follows the bytes, over loopback and in simulated time.

use std::cell::RefCell;
use std::time::Duration;

use palisade_config::{CipherSuite, DeviceKind};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::fuzz::{FuzzInput, assert_printable};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::super::session::MAX_TRANSMISSIONS;
use super::super::{IpmiConfig, IpmiDriver};
use super::bmc::{BmcTranscript, GUID, PASSWORD, ScriptedBmc, USER};
use crate::configured::configured;
use crate::{FenceDriver, Secret, Warrant};

/// Commands of one dialogue.
const COMMANDS_MAX: usize = 6;
/// Of one command, in simulated time: room for several logins and every repetition.
const DEADLINE: Duration = Duration::from_secs(5);
/// A BMC that is busy is ordered again this often at most.
const BUSY_MAX: usize = 3;

/// Whatever a BMC says: a command ends by its deadline, no reading is believed that the BMC did not give in this command under
/// the session's seal, no power order goes to a BMC with another GUID, and orders are copied a bounded number of times.
///
/// # Panics
/// If not.
pub fn ipmi_dialogue(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let setup = bytes.read_u8();
    let commands: [u8; COMMANDS_MAX] = bytes.read_array();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.expect("no runtime").block_on(async {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("no socket");
        let suite = if setup & 1 == 0 { CipherSuite::Suite3 } else { CipherSuite::Suite17 };
        let guid = if setup & 0xf0 == 0xf0 { [0xb2; 16] } else { GUID };
        let bmc = RefCell::new(ScriptedBmc::new(suite, guid, bytes));
        let address = socket.local_addr().expect("no address");
        let hex = hex::encode(GUID);
        let settings = format!(
            "address = \"{address}\"\nuser = \"{USER}\"\npassword = {{ file = \"/p\" }}\nguid = \"{hex}\"\ncipher_suite = {}",
            suite.number()
        );
        let DeviceKind::Ipmi(settings) = configured("ipmi", &settings) else { unreachable!() };
        let config = IpmiConfig::new(settings, Secret::new(PASSWORD.to_vec()), None);
        let mut device = IpmiDriver::new(config.expect("a sound configuration"));
        tokio::select! {
            // In this order, always: a run repeats exactly.
            biased;
            () = serve(&socket, &bmc) => {}
            () = converse(&mut device, &commands, &bmc) => {}
        }
    });
}

async fn serve(socket: &UdpSocket, bmc: &RefCell<ScriptedBmc<'_>>) {
    let mut buffer = [0; 1024];
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        let answers = bmc.borrow_mut().handle_datagram(&buffer[..len]);
        for answer in answers {
            // A console that is gone is none of the BMC's business.
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

async fn converse(device: &mut IpmiDriver, commands: &[u8], bmc: &RefCell<ScriptedBmc<'_>>) {
    let mut just_read = None;
    for command in commands {
        let command = match command % 4 {
            0 => DeviceCommand::Off,
            1 => DeviceCommand::Read,
            2 => DeviceCommand::VerifyPath,
            _ => DeviceCommand::On,
        };
        bmc.borrow_mut().transcript = BmcTranscript::default();
        let began = Instant::now();
        let result = device.run(command, Warrant::from(began + DEADLINE)).await;
        let took = began.elapsed();
        // The BMC has its turn at what was sent last.
        tokio::task::yield_now().await;
        assert!(took <= DEADLINE + Duration::from_millis(1), "{command:?} took {took:?}");
        judge(command, &result, just_read, &bmc.borrow());
        just_read = if let Ok(DeviceResponse::Reading(power)) = result { Some(power) } else { None };
    }
    device.close(Instant::now() + DEADLINE).await;
}

/// `just_read` is the result of the previous command. It may explain a refusal, after which the ladder reads the power anew.
fn judge(
    command: DeviceCommand,
    result: &Result<DeviceResponse, DeviceError>,
    just_read: Option<DeviceReading>,
    bmc: &ScriptedBmc<'_>,
) {
    let (told, on) = (&bmc.transcript, command == DeviceCommand::On);
    let wanted = if on { DeviceReading::On } else { DeviceReading::Off };
    assert!(
        bmc.has_sent_guid || told.received_orders.is_empty(),
        "SAFE-4: a power command was sent to a BMC that had not proven its GUID"
    );
    assert!(
        told.received_orders.len() <= MAX_TRANSMISSIONS as usize + BUSY_MAX,
        "the power command was sent {} times",
        told.received_orders.len()
    );
    match command {
        DeviceCommand::Off | DeviceCommand::On => {
            assert!(told.received_orders.iter().all(|ordered| *ordered == on))
        }
        DeviceCommand::Read | DeviceCommand::VerifyPath => assert!(
            told.received_orders.is_empty(),
            "a power command was sent, although only the power state was requested"
        ),
    }
    match result {
        Ok(DeviceResponse::Acknowledged) => assert!(
            told.acknowledged_orders.contains(&on),
            "the driver reported an acknowledgement that the BMC has not sent"
        ),
        Ok(DeviceResponse::AlreadyInState) => assert!(
            told.readings.contains(&wanted) || just_read == Some(wanted),
            "SAFE-4: the driver reported a power state that the BMC has not sent"
        ),
        Ok(DeviceResponse::Reading(DeviceReading::Unknown)) => {}
        Ok(DeviceResponse::Reading(power)) => assert!(
            told.readings.contains(power),
            "SAFE-4: the driver reported the power state {power:?}, which the BMC has not sent"
        ),
        Ok(DeviceResponse::PathVerified(proven)) => {
            assert!(bmc.has_sent_guid && proven.may_fence);
            assert_eq!(proven.identity.0, "a1".repeat(16));
        }
        Err(failure) => assert_printable(failure),
    }
}
