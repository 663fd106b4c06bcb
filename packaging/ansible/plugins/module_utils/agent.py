"""API client for the vmctl agent on this host."""

import http.client
import json
import socket

SOCKET = dict(type="path", default="/run/vmctl/vmctl.sock")


class Agent:
    """A failed call fails the module with the agent's message and hint."""

    def __init__(self, module):
        self.module = module
        self.changed = False

    def call(self, method, path, body=None, missing_ok=False, node=None):
        where = self.module.params["socket"]
        connection = http.client.HTTPConnection("vmctl")
        connection.sock = socket.socket(socket.AF_UNIX)
        try:
            connection.sock.connect(where)
            connection.request(method, "/v1" + path, None if body is None else json.dumps(body), {"Vmctl-Node": node} if node else {})
            response = connection.getresponse()
            answer = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            self.fail("call the agent at %s: %s. The agent must be running, and the task needs root (become: true)." % (where, error))
        finally:
            connection.close()
        if response.status == 200:
            return answer
        error = answer["error"]
        if missing_ok and error["code"] == "not_found":
            return None
        self.fail(" ".join(filter(None, [error["message"], error.get("hint")])))

    def change(self, method, path, body=None, node=None):
        """Makes a modifying call. In check mode it only records that a change is due."""
        answer = {} if self.module.check_mode else self.call(method, path, body, node=node)
        self.changed = True
        for warning in answer.get("warnings", []):
            self.module.warn(warning)
        return answer

    def fail(self, message):
        self.module.fail_json(msg=message, changed=self.changed)
