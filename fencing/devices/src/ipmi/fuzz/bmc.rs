//! A simulated BMC for fuzzing. For each request, the fuzzer's input (the *script*) decides whether the BMC
//! responds correctly, or drops, duplicates, corrupts or falsifies its response.
//!
//! The BMC records what it has actually reported, so that the fuzz target can check the driver's conclusions.

use palisade_config::CipherSuite;
use palisade_ladder::DeviceReading;
use palisade_proto::fuzz::FuzzInput;

use super::super::crypto::{CipherAlgorithms as _, SessionKeys};
use super::super::rmcp::{self, PayloadType};

// The identity and credentials with which the driver is configured.
pub(super) const GUID: [u8; 16] = [0xa1; 16];
pub(super) const USER: &str = "admin";
pub(super) const PASSWORD: &[u8] = b"secret";
const BMC_RANDOM: [u8; 16] = [0x22; 16];

// Network functions and command numbers.
const NETFN_CHASSIS: u8 = 0x00;
const GET_CHASSIS_STATUS: u8 = 0x01;
const CHASSIS_CONTROL: u8 = 0x02;
const NETFN_APP: u8 = 0x06;
const GET_SYSTEM_GUID: u8 = 0x37;
const SET_SESSION_PRIVILEGE: u8 = 0x3b;

// Completion codes.
const OK: u8 = 0x00;
const DUPLICATE_REQUEST: u8 = 0xcf;

/// What the BMC has received and reported during one fence command. In the lists of power commands, `true`
/// means on.
#[derive(Default)]
pub(super) struct BmcTranscript {
    /// The power states in valid responses to Get Chassis Status.
    pub(super) readings: Vec<DeviceReading>,
    /// The power commands that the BMC has acknowledged.
    pub(super) acknowledged_commands: Vec<bool>,
    /// The power commands that have arrived, including retransmissions.
    pub(super) received_commands: Vec<bool>,
}

/// The state of the login that the last Open Session request has started.
struct Login {
    tag: u8,
    console_session_id: [u8; 4],
    console_random: [u8; 16],
    role: u8,
    user: Vec<u8>,
}

pub(super) struct ScriptedBmc<'script> {
    script: FuzzInput<'script>,
    suite: CipherSuite,
    guid: [u8; 16],
    /// Whether the BMC has sent the configured GUID in an authenticated message.
    pub(super) has_sent_guid: bool,
    pub(super) transcript: BmcTranscript,
    is_powered_on: bool,
    session_count: u8,
    sequence: u32,
    login: Option<Login>,
    keys: Option<SessionKeys>,
}

/// How the BMC responds to one request.
enum Behaviour {
    Correct,
    /// The request is executed, but the response is lost.
    Drop,
    Duplicate,
    /// One byte of the datagram is changed after the response was encrypted and signed.
    Corrupt,
    /// The status or completion code comes from the script.
    ScriptedStatus,
    /// The contents of the response come from the script.
    ScriptedData,
    /// A datagram from the script precedes the correct response.
    NoiseFirst,
}

impl<'script> ScriptedBmc<'script> {
    pub(super) fn new(suite: CipherSuite, guid: [u8; 16], script: FuzzInput<'script>) -> Self {
        Self {
            script,
            suite,
            guid,
            has_sent_guid: false,
            transcript: BmcTranscript::default(),
            is_powered_on: true,
            session_count: 0,
            sequence: 0,
            login: None,
            keys: None,
        }
    }

    /// Processes one datagram, and returns the datagrams to send back.
    pub(super) fn handle_datagram(&mut self, datagram: &[u8]) -> Vec<Vec<u8>> {
        let behaviour = match self.script.read_u8() {
            0x00..=0x8f => Behaviour::Correct,
            0x90..=0x9f => Behaviour::Drop,
            0xa0..=0xaf => Behaviour::Duplicate,
            0xb0..=0xbf => Behaviour::Corrupt,
            0xc0..=0xcf => Behaviour::ScriptedStatus,
            0xd0..=0xef => Behaviour::ScriptedData,
            0xf0..=0xff => Behaviour::NoiseFirst,
        };
        let Some(mut response) = self.build_response(datagram, &behaviour) else { return Vec::new() };
        match behaviour {
            Behaviour::Correct | Behaviour::ScriptedStatus | Behaviour::ScriptedData => vec![response],
            Behaviour::Drop => Vec::new(),
            Behaviour::Duplicate => vec![response.clone(), response],
            Behaviour::Corrupt => {
                let index = usize::from(self.script.read_u16()) % response.len();
                response[index] ^= self.script.read_u8().max(1);
                vec![response]
            }
            Behaviour::NoiseFirst => vec![self.script.read_chunk().to_vec(), response],
        }
    }

    fn build_response(&mut self, datagram: &[u8], behaviour: &Behaviour) -> Option<Vec<u8>> {
        if let Ok(body) = rmcp::parse_login(PayloadType::OpenSessionRequest, datagram) {
            self.login = Some(Login {
                tag: body[0],
                console_session_id: body[4..8].try_into().ok()?,
                console_random: [0; 16],
                role: 0,
                user: Vec::new(),
            });
            self.session_count = self.session_count.wrapping_add(1).max(1);
            let [auth, integrity, cipher] = self.suite.algorithm_ids();
            let mut contents = vec![self.session_count, 7, 7, 7];
            contents.extend([
                0, 0, 0, 8, auth, 0, 0, 0, 1, 0, 0, 8, integrity, 0, 0, 0, 2, 0, 0, 8, cipher, 0, 0, 0,
            ]);
            return self.login_response(PayloadType::OpenSessionResponse, contents, behaviour);
        }
        if let Ok(body) = rmcp::parse_login(PayloadType::Rakp1, datagram) {
            let login = self.login.as_mut()?;
            login.console_random = body[8..24].try_into().ok()?;
            login.role = body[24];
            login.user = body[28..].to_vec();
            let auth_code = self.message_2_auth_code()?;
            let contents = [&BMC_RANDOM[..], &self.guid, &auth_code].concat();
            return self.login_response(PayloadType::Rakp2, contents, behaviour);
        }
        if let Ok(body) = rmcp::parse_login(PayloadType::Rakp3, datagram) {
            // A status other than 0 means that the client aborts the login.
            if body[1] != 0 {
                return None;
            }
            let contents = self.complete_login()?;
            return self.login_response(PayloadType::Rakp4, contents, behaviour);
        }
        let (_, request) =
            rmcp::unseal(self.keys.as_ref()?, u32::from_le_bytes(self.bmc_session_id()), datagram).ok()?;
        self.execute(&request, behaviour)
    }

    fn bmc_session_id(&self) -> [u8; 4] {
        [self.session_count, 7, 7, 7]
    }

    fn login_response(
        &mut self,
        payload: PayloadType,
        mut contents: Vec<u8>,
        behaviour: &Behaviour,
    ) -> Option<Vec<u8>> {
        let login = self.login.as_ref()?;
        let status = if matches!(behaviour, Behaviour::ScriptedStatus) { self.script.read_u8() } else { 0 };
        if matches!(behaviour, Behaviour::ScriptedData) {
            contents = self.script.read_chunk().to_vec();
        }
        let mut body = vec![login.tag, status, 3, 0];
        body.extend_from_slice(&login.console_session_id);
        body.extend(contents);
        Some(rmcp::frame_login(payload, &body))
    }

    fn message_2_auth_code(&self) -> Option<Vec<u8>> {
        let login = self.login.as_ref()?;
        let role_and_user_len = [login.role, login.user.len() as u8];
        let bmc_session_id = self.bmc_session_id();
        let random = login.console_random;
        let parts: [&[u8]; 7] = [
            &login.console_session_id,
            &bmc_session_id,
            &random,
            &BMC_RANDOM,
            &self.guid,
            &role_and_user_len,
            &login.user,
        ];
        Some(self.suite.mac(PASSWORD, &parts).bytes().to_vec())
    }

    /// Activates the session's keys, and returns the authentication code for RAKP message 4.
    fn complete_login(&mut self) -> Option<Vec<u8>> {
        let login = self.login.as_ref()?;
        let role_and_user_len = [login.role, login.user.len() as u8];
        let parts: [&[u8]; 4] = [&login.console_random, &BMC_RANDOM, &role_and_user_len, &login.user];
        let key = self.suite.mac(PASSWORD, &parts);
        let auth_code =
            self.suite.mac(key.bytes(), &[&login.console_random, &self.bmc_session_id(), &self.guid]);
        self.keys = Some(SessionKeys::derive(self.suite, key.bytes()));
        self.has_sent_guid |= self.guid == GUID;
        Some(auth_code.truncated(self.suite.tag_len()).to_vec())
    }

    fn execute(&mut self, request: &[u8], behaviour: &Behaviour) -> Option<Vec<u8>> {
        let [_, netfn, _, _, request_sequence, command, data @ ..] = request else { return None };
        let netfn = netfn >> 2;
        let mut response = match (netfn, *command) {
            (NETFN_CHASSIS, GET_CHASSIS_STATUS) => vec![u8::from(self.is_powered_on), 0, 0],
            (NETFN_CHASSIS, CHASSIS_CONTROL) => {
                let on = data.first() == Some(&1);
                self.transcript.received_commands.push(on);
                self.is_powered_on = on;
                Vec::new()
            }
            (NETFN_APP, GET_SYSTEM_GUID) => self.guid.to_vec(),
            // Level 4 is administrator.
            (NETFN_APP, SET_SESSION_PRIVILEGE) => vec![4],
            _ => Vec::new(),
        };
        let completion =
            if matches!(behaviour, Behaviour::ScriptedStatus) { self.script.read_u8() } else { 0 };
        if matches!(behaviour, Behaviour::ScriptedData) {
            response = self.script.read_chunk().iter().copied().take(64).collect();
        }
        self.record_response(netfn, *command, data, completion, &response);
        let mut bytes = vec![0x81, (netfn + 1) << 2];
        bytes.push(checksum(&bytes));
        let mut tail = vec![0x20, *request_sequence, *command, completion];
        tail.extend(response);
        tail.push(checksum(&tail));
        bytes.extend(tail);
        self.sequence += 1;
        let console_session_id = u32::from_le_bytes(self.login.as_ref()?.console_session_id);
        Some(rmcp::seal(self.keys.as_ref()?, console_session_id, self.sequence, [9; 16], &bytes))
    }

    /// Records the facts that the driver may conclude from a response.
    fn record_response(&mut self, netfn: u8, command: u8, data: &[u8], completion: u8, response: &[u8]) {
        match (netfn, command, completion) {
            (NETFN_CHASSIS, GET_CHASSIS_STATUS, OK) if response.len() >= 3 => {
                self.transcript.readings.push(if response[0] & 1 == 1 {
                    DeviceReading::On
                } else {
                    DeviceReading::Off
                });
            }
            (NETFN_CHASSIS, CHASSIS_CONTROL, OK | DUPLICATE_REQUEST) => {
                self.transcript.acknowledged_commands.push(data.first() == Some(&1))
            }
            (NETFN_APP, GET_SYSTEM_GUID, OK) if response == GUID => self.has_sent_guid = true,
            _ => {}
        }
    }
}

fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0u8, |checksum, byte| checksum.wrapping_add(*byte)).wrapping_neg()
}
