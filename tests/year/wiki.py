"""The program in the container `wiki`. It serves the files of the container's volume."""
import functools
import http.server
import signal
import socketserver
import sys


class Handler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        """The clients' requests would fill the container's log."""


# The first process of a container ignores each signal for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
# Unlike HTTPServer, this server does not ask DNS for its own name.
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer.daemon_threads = True
socketserver.ThreadingTCPServer(("", 8080), functools.partial(Handler, directory="/data")).serve_forever()
