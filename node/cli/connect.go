package cli

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/remote"
)

var (
	// agentlessCommands act on this machine, whatever the environment selects.
	agentlessCommands = []string{"demo", "node run", "witness run", "witness token"}
	// hostBoundCommands change the host that serves them, so another host of a remote must not stand in.
	hostBoundCommands = []string{
		"node maintenance", "node shutdown", "pool add", "pool rm", "cluster init", "cluster join", "cluster leave", "ha promote", "vm register",
		"pool detach", "pool drain", "console enable", "console disable", "image rm", "export",
	}
)

const clientKey = "client"

// withConnection makes each command honour --remote and --node.
func withConnection(parent string, commands []*cli.Command) []*cli.Command {
	for _, command := range commands {
		path, action := strings.TrimSpace(parent+" "+command.Name), command.Action
		if path == "remote" || path == "completion" || path == "help" || (command.Hidden && parent == "") {
			continue
		}
		withConnection(path, command.Subcommands)
		if action == nil { // a group needs no agent to say that its command is missing
			continue
		}
		command.Action = func(c *cli.Context) error {
			if err := connect(c, path); err != nil {
				return err
			}
			return action(c)
		}
	}
	return commands
}

// isElsewhere reports whether --remote or --node selects the agent.
func isElsewhere(c *cli.Context) bool { return c.String("remote")+c.String("node") != "" }

func connect(c *cli.Context, command string) (err error) {
	// An empty name usually comes from an unset shell variable, and would select this host.
	if err := rejectEmpty(c, "remote", "node"); err != nil || !isElsewhere(c) {
		return err
	}
	if slices.Contains(agentlessCommands, command) || c.Bool("all-remotes") {
		return usageErrorf(c, "this command takes neither --remote nor --node")
	}
	client, node := agentClient(c), c.String("node")
	if name := c.String("remote"); name != "" {
		site, err := loadRemote(name)
		if err != nil {
			return err
		}
		site.OnHostLeft = func(warning string) { printWarnings(c, warning) }
		if client = site.Client(); node == "" && len(site.Hosts) > 1 && slices.Contains(hostBoundCommands, command) {
			node = site.Hosts[0].Node
			fmt.Fprintf(c.App.ErrWriter, "vmctl: this command acts on one host, %s; --node selects another\n", node)
		}
	}
	if node != "" {
		client, err = client.OnNode(c.Context, node)
	}
	c.App.Metadata[clientKey] = client
	return err
}

func loadRemote(name string) (remote.Site, error) {
	store, err := remote.UserStore()
	if err != nil {
		return remote.Site{}, err
	}
	return store.Get(name)
}

// startPackagedAgent enables and starts the agent's service on a host where it has never run.
func startPackagedAgent(c *cli.Context) error {
	exists := func(path string) bool { _, err := os.Stat(path); return err == nil }
	socket := defaultRuntimeDir + "/" + socketName
	if isElsewhere(c) || c.String("socket") != socket || os.Geteuid() != 0 ||
		exists(socket) || exists(defaultStateDir+"/vmctl.db") || !exists("/run/systemd/system") {
		return nil
	}
	fmt.Fprintln(c.App.ErrWriter, "starting the agent: systemctl enable --now vmctl")
	if out, err := exec.CommandContext(c.Context, "systemctl", "enable", "--now", "vmctl.service").CombinedOutput(); err != nil {
		return api.Errorf(api.Unreachable, "start the agent: %v: %s", err, strings.TrimSpace(string(out))).
			WithHint("See `vmctl doctor` and `journalctl -u vmctl`.")
	}
	return nil
}

// agentClient returns a client for the agent at --socket, or the one that --remote and --node select.
func agentClient(c *cli.Context) *api.Client {
	if selected, ok := c.App.Metadata[clientKey].(*api.Client); ok {
		return new(*selected)
	}
	client := api.NewClient(c.String("socket"))
	client.Caller.SudoUser = cmp.Or(os.Getenv("SUDO_USER"), os.Getenv("DOAS_USER"))
	return client
}
