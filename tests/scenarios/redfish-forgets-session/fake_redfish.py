#!/usr/bin/python3
"""Puts a fake Redfish service in front of the BMC of host a, and changes this host's cluster.toml to use it. Serves in the background.

When /run/fake-redfish-restarted appears, the service forgets its sessions. It creates /run/fake-redfish-read when it has answered a reading of
the system, and /run/fake-redfish-rejected when it has rejected an old token.
"""

import http.server
import json
import os
import pathlib
import re
import subprocess
import time
import tomllib

CONFIG = pathlib.Path("/etc/palisade/cluster.toml")
SYSTEM = "/redfish/v1/Systems/1"
SESSIONS = "/redfish/v1/SessionService/Sessions"
READING_SECONDS = 2.5

cluster = tomllib.loads(CONFIG.read_text())
bmc = next(device for device in cluster["device"] if device["fences"] == "a")
machine = next(host["machine"] for host in cluster["host"] if host["name"] == "a")


def power(verb):
    login = ["-H", bmc["address"].split(":")[0], "-U", bmc["user"], "-f", bmc["password"]["file"]]
    return subprocess.check_output(["ipmitool", "-I", "lanplus", "-C", "3", *login, "power", verb], text=True)


def valid_token():
    return "new" if os.path.exists("/run/fake-redfish-restarted") else "old"


class Service(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self, status, resource, headers=()):
        body = json.dumps(resource).encode()
        self.send_response(status)
        for name, value in [("Content-Length", len(body)), *headers]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def rejects_token(self):
        if self.headers["X-Auth-Token"] == valid_token():
            return False
        pathlib.Path("/run/fake-redfish-rejected").touch()
        self.wfile.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 500\r\n\r\n<html>")
        self.close_connection = True
        return True

    def do_GET(self):
        if self.path == "/redfish/v1/":
            links = {"Sessions": {"@odata.id": SESSIONS}}
            self.answer(200, {"Systems": {"@odata.id": "/redfish/v1/Systems"}, "Links": links})
        elif self.rejects_token():
            pass
        elif self.path == SYSTEM:
            state = "Off" if "is off" in power("status") else "On"
            time.sleep(READING_SECONDS)
            actions = {"#ComputerSystem.Reset": {"target": SYSTEM + "/Reset"}}
            self.answer(200, {"UUID": machine, "PowerState": state, "Actions": actions})
            pathlib.Path("/run/fake-redfish-read").touch()
        else:
            self.answer(200, {"Members": [{"@odata.id": SYSTEM}]})

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == SESSIONS:
            self.answer(201, {}, [("X-Auth-Token", valid_token())])
        elif not self.rejects_token():
            power("on" if request["ResetType"] == "On" else "off")
            self.answer(200, {})


def use_redfish(table):
    if f'name = "{bmc["name"]}"' not in table:
        return table
    table = re.sub(r"(?m)^(guid|cipher_suite) = .*\n", "", table)
    table = table.replace('kind = "ipmi"', 'kind = "redfish"\ninsecure_http = true')
    return table.replace(bmc["address"], "127.0.0.1:8000")


server = http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Service)
CONFIG.write_text("[[".join(use_redfish(table) for table in CONFIG.read_text().split("[[")))
if os.fork() == 0:
    os.setsid()
    for descriptor in range(3):
        os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
    server.serve_forever()
