package cli

import (
	"net"

	"vmctl/node/api"
	"vmctl/vm"
)

// sshCommandLine returns the ssh command line that logs in to a guest or runs a command there. An
// empty user selects the user created by cloud-init. localNode is the name of this node.
func sshCommandLine(v api.VM, localNode, user, identity string, command []string) ([]string, error) {
	if v.State != string(vm.StateRunning) {
		return nil, api.Errorf(api.Conflict, "log in to %s: it is %s", v.Name, v.State).WithHint("`vmctl vm show %s` says why.", v.Name)
	}
	spec, _ := decodeSpec(v) // fields that this version cannot decode are irrelevant here
	if user == "" && spec.CloudInit != nil {
		user = spec.CloudInit.User
	}
	if user == "" {
		return nil, api.Errorf(api.Usage, "log in to %s: no user name is known", v.Name).WithHint("Use `vmctl vm ssh USER@%s`.", v.Name)
	}
	// HostKeyAlias files the guest's SSH host key under its UUID in known_hosts, so the entry stays
	// valid when the guest changes its node or address.
	argv := []string{"ssh", "-o", "HostKeyAlias=vmctl-" + v.UUID, "-o", "StrictHostKeyChecking=accept-new", "-o", "CheckHostIP=no"}
	if identity != "" {
		argv = append(argv, "-i", identity)
	}
	host, port, _ := net.SplitHostPort(spec.SSHEndpoint(v.Addresses, v.Owner == localNode))
	if host == "" {
		return nil, api.Errorf(api.Conflict, "log in to %s: its address is not known yet", v.Name).
			WithHint("The guest may still be booting: see `vmctl vm logs %s`. Install qemu-guest-agent in it, or give it an address with --ip. `vmctl vm console %s` works without an address.", v.Name, v.Name)
	}
	argv = append(argv, "-p", port, "-l", user, "--", host)
	return append(argv, command...), nil
}
