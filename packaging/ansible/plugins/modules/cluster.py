#!/usr/bin/python

DOCUMENTATION = """
module: cluster
short_description: Make a node a member of a cluster
description:
  - Creates the cluster, or joins it. Fails if the node is in another cluster; the module never leaves a cluster.
  - The role vmctl.hosts.cluster uses it, and fetches the tokens.
options:
  name: {description: Name of the cluster., type: str, required: true}
  join: {description: Address and port of a member. Without it the cluster is created., type: str}
  witness: {description: Address and port of the cluster's witness., type: str}
  grown: {description: "Run `vmctl cluster grow`, so that more than two nodes can join. The module never shrinks a cluster.", type: bool, default: false}
  allow_unencrypted: {description: Join although that mixes encrypted and unencrypted hosts., type: bool, default: false}
  token: {description: Token from that member or from the witness; needed only for a change., type: str}
  socket: {description: Socket of the agent., type: path, default: /run/vmctl/vmctl.sock}
author: the maintainers of vmctl
"""

RETURN = """
cluster: {description: As in vmctl status; null in check mode without one., type: dict, returned: success}
"""

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.vmctl.hosts.plugins.module_utils.agent import SOCKET, Agent


def main():
    module = AnsibleModule(
        dict(
            name=dict(required=True),
            join=dict(),
            witness=dict(),
            grown=dict(type="bool", default=False),
            allow_unencrypted=dict(type="bool", default=False),
            token=dict(no_log=True),
            socket=SOCKET,
        ),
        mutually_exclusive=[("join", "witness")],
        supports_check_mode=True,
    )
    agent, wanted = Agent(module), module.params
    cluster = agent.call("GET", "/status")["cluster"]
    if not cluster and wanted["join"]:
        request = dict(addr=wanted["join"], token=wanted["token"])
        if wanted["allow_unencrypted"]:
            request["allow_unencrypted"] = True
        cluster = agent.change("POST", "/cluster/join", request)
    elif not cluster:
        cluster = agent.change("POST", "/cluster/init", dict(name=wanted["name"]))
    if cluster and cluster["name"] != wanted["name"]:
        agent.fail("make this node a member of %s: it is one of %s. Use that name, or `vmctl cluster leave`." % (wanted["name"], cluster["name"]))
    witness = cluster.get("witness")
    if wanted["witness"] and not witness:
        agent.change("POST", "/witness", dict(addr=wanted["witness"], token=wanted["token"]))
    elif wanted["witness"] and witness["addr"] != wanted["witness"]:
        agent.fail("add the witness %s: the cluster has %s. Use that, or `vmctl witness remove`." % (wanted["witness"], witness["addr"]))
    if wanted["grown"] and not cluster.get("grown"):
        agent.change("POST", "/cluster/grow", {})
    module.exit_json(changed=agent.changed, cluster=agent.call("GET", "/status")["cluster"])


if __name__ == "__main__":
    main()
