package cli

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

func vmSSHCommand() *cli.Command {
	return &cli.Command{
		Name: "ssh", Usage: "log in to a guest over SSH, or run a command in it", ArgsUsage: "[USER@]NAME [-- COMMAND]",
		Description: "USER defaults to the user created by `vmctl vm create --user`. This host must be able to reach\n" +
			"the guest's address, which `vmctl vm show` prints. The exit code is that of ssh.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "identity", Aliases: []string{"i"}, Usage: "use the private key in `FILE`"},
			&cli.DurationFlag{Name: "wait", Value: defaultLoginTimeout, Usage: "wait up to `TIME` for the guest's SSH server; 0 runs ssh at once"},
		},
		Action: func(c *cli.Context) error {
			if c.NArg() == 0 {
				return usageErrorf(c, "NAME is missing")
			}
			user, name, ok := strings.Cut(c.Args().First(), "@")
			if !ok {
				user, name = "", user
			}
			agent := agentClient(c)
			v, err := agent.VM(c.Context, name)
			if err != nil {
				return err
			}
			status, err := agent.HA(c.Context)
			if err != nil {
				return err
			}
			if isElsewhere(c) {
				status.Node = "" // a port that the owner forwards is not on this machine
			}
			if v, err = awaitSSH(c, v, status.Node, user); err != nil {
				return err
			}
			argv, err := sshCommandLine(v, status.Node, user, c.String("identity"), c.Args().Tail())
			if err != nil {
				return err
			}
			program, err := exec.LookPath(argv[0])
			if err != nil {
				return api.Errorf(api.Failed, "log in to %s: %v", name, err).WithHint("Install the SSH client; on Debian, the package is openssh-client.")
			}
			return syscall.Exec(program, argv, os.Environ())
		},
	}
}

// nologinGrace covers the moment in which sshd already listens but PAM still refuses users.
const nologinGrace = 2 * time.Second

// awaitSSH waits until the guest's SSH server answers its host or this machine. It returns at once if waiting cannot
// help, so that sshCommandLine explains why.
func awaitSSH(c *cli.Context, v api.VM, localNode, user string) (api.VM, error) {
	timeout, err := nonNegativeDuration(c, "wait")
	spec, _ := decodeSpec(v)
	hasUser := user != "" || spec.CloudInit != nil && spec.CloudInit.User != ""
	reachable := spec.SSHEndpoint(v.Addresses, v.Owner == localNode) != "" ||
		slices.ContainsFunc(spec.NICs, func(n specs.NIC) bool { return n.Type != specs.NICUser })
	if timeout == 0 || !v.Run || v.State == "paused" || !hasUser || !reachable {
		return v, err
	}
	announced := ""
	return awaitLogin(c, v.Name, timeout, func(v api.VM, status api.LoginStatus) bool {
		endpoint := spec.SSHEndpoint(v.Addresses, v.Owner == localNode)
		if endpoint != "" && v.State == "running" && (status.SSH || vm.AnswersSSH(c.Context, endpoint)) {
			if announced != "" {
				wait.Sleep(c.Context, nologinGrace)
			}
			return true
		}
		if status.Reason != announced {
			fmt.Fprintf(c.App.ErrWriter, "waiting up to %v for %s to boot: %s\n", timeout, v.Name, status.Reason)
			announced = status.Reason
		}
		return false
	})
}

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
			WithHint("The guest may still be booting: see `vmctl vm logs %s`. Install qemu-guest-agent in it, or give it an address with --ip. "+
				"`vmctl vm console %s` works without an address.", v.Name, v.Name)
	}
	argv = append(argv, "-p", port, "-l", user, "--", host)
	return append(argv, command...), nil
}
