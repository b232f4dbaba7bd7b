#!/usr/bin/env python3
"""A second, independent BMC: pyghmi's, with cipher suite 17, Kg, privilege limits and honest refusals added.

Usage: pyghmi_bmc.py STATE. Reads STATE/bmc.json: {"port", "guid" (32 hex digits, wire order), "kg" (or null),
"users": {NAME: {"password", "privilege" (2 user, 3 operator, 4 administrator)}}, "suites": [3, 17],
"force_suite" (answer with this one whatever is asked; or null), "silent_user" (ignore an unknown user)}.
Keeps the power in memory, so it acts at once; STATE/power shows it. Knobs, read at each order: STATE/lie (accept, do
nothing), STATE/refuse (a completion code in hex), STATE/strict (refuse an order for what already is with D5h). Read at each
request: STATE/slow (seconds until it answers a command that is not about the session; those and new logins it answers meanwhile, as OpenBMC
does), STATE/slow_login (seconds for each step of a login, in which it does nothing else), STATE/guid (another one from now on; "none":
FFh, as OpenBMC without a UUID), STATE/mac (its MAC address, which only an operator may read), STATE/reject_suite_17 (the status in hex with
which it answers Open Session for that suite). Each order adds a line to STATE/calls. Prints "ready" once it listens.
"""

import hashlib
import hmac
import json
import os
import pathlib
import struct
import sys
import time
import types
import uuid

import pyghmi.ipmi.bmc as bmc
import pyghmi.ipmi.private.constants as constants
import pyghmi.ipmi.private.serversession as serversession

# What is answered later: when, and how.
LATER = []

SUITES = {3: ((1, 1, 1), hashlib.sha1, 12), 17: ((3, 4, 1), hashlib.sha256, 16)}


class Session(serversession.ServerSession):
    """pyghmi's server session, with the suite that the console asked for."""

    def create_open_session_response(self, request):
        time.sleep(self.bmc.seconds("slow_login"))
        asked = (request[12] & 0x3F, request[20] & 0x3F, request[28] & 0x3F)
        self.clientsessionid = request[4:8]
        self.managedsessionid = os.urandom(4)
        self.privlevel = 4
        # A console's port may come again with a new login; what follows is in the clear until RAKP message 4.
        self.kuid, self.k1, self.confalgo, self.integrityalgo = None, None, 0, 0
        self.sessionid, self.sequencenumber, self.remseqnumber = 0, 0, None
        config = self.bmc.config
        names = [name for name in config["suites"] if SUITES[name][0] == asked]
        if config["force_suite"]:
            names = [config["force_suite"]]
        rejection = self.bmc.state / "reject_suite_17"
        if names == [17] and rejection.exists():
            return bytearray([request[0], int(rejection.read_text(), 16), 0, 0]) + self.clientsessionid
        if not names:
            return bytearray([request[0], 0x11, 0, 0]) + self.clientsessionid
        algorithms, self.digest, self.icv_len = SUITES[names[0]]
        body = bytearray([request[0], 0, self.privlevel, 0]) + self.clientsessionid + self.managedsessionid
        for kind, algorithm in enumerate(algorithms):
            body += bytearray([kind, 0, 0, 8, algorithm, 0, 0, 0])
        return body

    def refuse(self, payload, tag, status):
        self.send_payload(bytearray([tag, status, 0, 0]) + self.clientsessionid,
                          constants.payload_types[payload], retry=False)

    def _got_rakp1(self, data):
        time.sleep(self.bmc.seconds("slow_login"))
        self.Rm, self.rolem = data[8:24], data[24]
        self.username = bytes(data[28:28 + data[27]])
        config = self.bmc.config
        user = config["users"].get(self.username.decode("utf-8", "replace"))
        if user is None:
            if not config["silent_user"]:
                self.refuse("rakp2", data[0], 0x0D)
            return
        self.maxpriv = min(self.rolem & 0x0F, user["privilege"])
        self.clientpriv = 2
        self.kuid = user["password"].encode()
        self.kg = (config["kg"] or user["password"]).encode()
        self.uuiddata = self.bmc.guid
        self.Rc = os.urandom(16)
        self.who = struct.pack("2B", self.rolem, len(self.username)) + self.username
        covered = self.clientsessionid + self.managedsessionid + self.Rm + self.Rc + self.uuiddata + self.who
        code = hmac.new(self.kuid, bytes(covered), self.digest).digest()
        self.send_payload(bytearray([data[0], 0, 0, 0]) + self.clientsessionid + self.Rc + self.uuiddata + code,
                          constants.payload_types["rakp2"], retry=False)

    def _got_rakp3(self, data):
        time.sleep(self.bmc.seconds("slow_login"))
        if data[1] != 0 or self.kuid is None:
            return
        expected = hmac.new(self.kuid, bytes(self.Rc + self.clientsessionid + self.who), self.digest).digest()
        if bytes(data[8:]) != expected:
            return self.refuse("rakp4", data[0], 0x0F)
        self.sik = hmac.new(self.kg, bytes(self.Rm + self.Rc + self.who), self.digest).digest()
        self.k1 = hmac.new(self.sik, b"\x01" * 20, self.digest).digest()
        self.k2 = hmac.new(self.sik, b"\x02" * 20, self.digest).digest()
        self.aeskey = self.k2[:16]
        self.currhashlib, self.currhashlen = self.digest, self.icv_len
        self.localsid = struct.unpack("<I", self.managedsessionid)[0]
        self.ipmicallback = self.handle_client_request
        self._send_rakp4(data[0], 0)

    def _send_rakp4(self, tagvalue, statuscode):
        covered = bytes(self.Rm + self.managedsessionid + self.uuiddata)
        code = hmac.new(self.sik, covered, self.digest).digest()[:self.icv_len]
        self.send_payload(bytearray([tagvalue, statuscode, 0, 0]) + self.clientsessionid + code,
                          constants.payload_types["rakp4"], retry=False)
        self.confalgo, self.integrityalgo = "aes", "hmac"
        self.sequencenumber = 1
        self.sessionid = struct.unpack("<I", bytes(self.clientsessionid))[0]

    def handle_client_request(self, request):
        slow = self.bmc.seconds("slow")
        if not slow or (request["netfn"] == 6 and request["command"] in (0x3B, 0x3C)):
            return super().handle_client_request(request)
        asked = (self.seqlun, self.rqlun, self.clientaddr, self.clientnetfn, self.clientcommand)

        def answer():
            self.seqlun, self.rqlun, self.clientaddr, self.clientnetfn, self.clientcommand = asked
            if self.localsid is not None:
                super(Session, self).handle_client_request(request)

        LATER.append((time.monotonic() + slow, answer))

    def close_server_session(self):
        # Still in pyghmi's table, deaf from now on: it dies of a datagram for a session that it has forgotten.
        self.localsid = None


class Bmc(bmc.Bmc):
    def __init__(self, state):
        self.state = pathlib.Path(state)
        self.config = json.loads((self.state / "bmc.json").read_text())
        self.guid = bytes.fromhex(self.config["guid"])
        self.power = int((self.state / "power").read_text())
        super().__init__({}, port=self.config["port"], address="::ffff:127.0.0.1",
                         bmcuuid=uuid.UUID(bytes=self.guid))

    def seconds(self, knob):
        path = self.state / knob
        return float(path.read_text()) if path.exists() else 0

    def get_system_guid(self):
        if (self.state / "guid").exists():
            guid = (self.state / "guid").read_text().strip()
            if guid == "none":
                raise Exception("no UUID")
            return types.SimpleNamespace(bytes_le=bytes.fromhex(guid))
        # IPMI sends the GUID as it stands in wire order; pyghmi asks for a property of that name.
        return types.SimpleNamespace(bytes_le=self.guid)

    def handle_raw_request(self, request, session):
        is_for_mac = (request["netfn"], request["command"], list(request["data"][:2])) == (0x0C, 0x02, [0x0E, 5])
        if not is_for_mac or not (self.state / "mac").exists():
            return super().handle_raw_request(request, session)
        if getattr(session, "clientpriv", 0) < 3:
            return session.send_ipmi_response(code=0xD4)
        return session.send_ipmi_response(data=[0x11, *bytes.fromhex((self.state / "mac").read_text())])

    def control_chassis(self, request, session):
        if getattr(session, "clientpriv", 0) < 3:
            return session.send_ipmi_response(code=0xD4)
        return super().control_chassis(request, session)

    def order(self, wanted):
        with open(self.state / "calls", "a") as calls:
            calls.write(f"set power {wanted}\n")
        if (self.state / "refuse").exists():
            return int((self.state / "refuse").read_text(), 16)
        if self.power == wanted and (self.state / "strict").exists():
            return 0xD5
        if not (self.state / "lie").exists():
            self.power = wanted
            (self.state / "power").write_text(f"{wanted}\n")
        return 0

    def power_off(self):
        return self.order(0)

    def power_on(self):
        return self.order(1)

    def get_power_state(self):
        with open(self.state / "calls", "a") as calls:
            calls.write("get power\n")
        return self.power


serversession.ServerSession = Session
peer = Bmc(sys.argv[1])
print("ready", flush=True)
while True:
    LATER.sort(key=lambda later: later[0])
    wait = LATER[0][0] - time.monotonic() if LATER else 30
    if wait > 0:
        serversession.ipmisession.Session.wait_for_rsp(wait)
    else:
        LATER.pop(0)[1]()
