package cli

import (
	"os"
	"os/exec"
	"strings"
	"syscall"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func vmSSHCommand() *cli.Command {
	return &cli.Command{
		Name: "ssh", Usage: "log in to a guest over SSH, or run a command in it", ArgsUsage: "[USER@]NAME [-- COMMAND]",
		Description: "USER defaults to the user created by `vmctl vm create --user`. This host must be able to reach\n" +
			"the guest's address, which `vmctl vm show` prints. The exit code is that of ssh.",
		Flags: []cli.Flag{&cli.StringFlag{Name: "identity", Aliases: []string{"i"}, Usage: "use the private key in `FILE`"}},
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
