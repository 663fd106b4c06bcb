package cli

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/convert"
)

// vmTuneCommand returns `vmctl vm tune`.
func vmTuneCommand() *cli.Command {
	return &cli.Command{
		Name: "tune", Usage: "make an imported Linux guest at home: drivers, fstab, network names, clock, agent", ArgsUsage: "[USER@]NAME",
		Description: "This runs a script in the guest, through its agent, or else by ssh as root or as a USER who may use sudo.\n" +
			"Each file that it changes is kept as FILE.before-vmctl.\n\nExamples:\n   vmctl vm tune web --dry-run\n   vmctl vm tune anna@web --restart",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "dry-run", Usage: "only say what it would change", DisableDefaultText: true},
			&cli.BoolFlag{Name: "restart", Usage: "then shut it down, and start it with virtio disks and cards", DisableDefaultText: true},
			&cli.BoolFlag{Name: "print", Usage: "only print the script, to run it by hand", DisableDefaultText: true},
			&cli.StringFlag{Name: "identity", Aliases: []string{"i"}, Usage: "private key `FILE` for ssh"},
		},
		Action: tuneGuest,
	}
}

func tuneGuest(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	dry := c.Bool("dry-run")
	if c.Bool("print") {
		_, err := fmt.Fprint(c.App.Writer, convert.TuneScript(dry))
		return err
	}
	user, name, hasUser := strings.Cut(args[0], "@")
	if !hasUser {
		user, name = "", user
	}
	agent := agentClient(c)
	defer agent.Close()
	v, err := agent.VM(c.Context, name)
	if err != nil {
		return err
	}
	spec, err := decodeSpec(v)
	if err != nil {
		return err
	}
	if spec.OS == vm.OSWindows {
		return api.Errorf(api.Usage, "tune %s: this is for Linux", name).WithHint("In Windows run virtio-win-guest-tools.exe from the CD virtio-win.")
	}
	var result api.Tuned
	if !hasUser {
		if result, err = (api.Fitting{Client: agent}).Tune(c.Context, name, dry); spec.CloudInit == nil || spec.CloudInit.User == "" {
			user = "root"
		}
	}
	if hasUser || err != nil && api.AsError(err).Code == api.Unreachable {
		result, err = tuneBySSH(c, agent, v, user)
	}
	if err != nil {
		return err
	}
	err = printResult(c, result, func(w *tabwriter.Writer) {
		for _, s := range result.Steps {
			fmt.Fprintf(w, "%s\t%s\t%s\n", s.Name, s.State, s.Text)
		}
	})
	if err == nil && c.Bool("restart") && !dry && convert.IsVirtioReady(result.Steps) {
		err = restartWithVirtio(c, agent, spec)
	}
	if err == nil && (len(result.Steps) == 0 || slices.ContainsFunc(result.Steps, func(s convert.Step) bool { return s.State == "failed" })) {
		err = api.Errorf(api.Failed, "tune %s: not every step was done", name).WithHint("Mend what has failed, and run the command again.")
	}
	return err
}

func tuneBySSH(c *cli.Context, agent *api.Client, v api.VM, user string) (api.Tuned, error) {
	const asRoot = `s=$(cat); if [ "$(id -u)" = 0 ]; then sh -c "$s"; else sudo -n sh -c "$s"; fi`
	status, err := agent.Status(c.Context)
	if err != nil {
		return api.Tuned{}, err
	}
	argv, err := sshCommandLine(v, status.Node.Name, user, c.String("identity"), []string{asRoot})
	var output []byte
	if err == nil {
		ssh := exec.CommandContext(c.Context, argv[0], argv[1:]...)
		ssh.Stdin, ssh.Stderr = strings.NewReader(convert.TuneScript(c.Bool("dry-run"))), c.App.ErrWriter
		output, err = ssh.Output()
	}
	if err != nil {
		return api.Tuned{}, api.Errorf(api.Conflict, "tune %s: neither an agent in it nor ssh runs the script: %s", v.Name, api.AsError(err).Message).
			WithHint("Give it an address on its console (`dhclient`), and name a user: USER@%s. Or run what --print prints as root there.", v.Name)
	}
	return api.Tuned{Steps: convert.ParseTuneOutput(string(output))}, nil
}

func restartWithVirtio(c *cli.Context, agent *api.Client, spec vm.Spec) error {
	for i, d := range spec.Disks {
		if !d.IsInternal() {
			spec.Disks[i].Bus = vm.BusVirtio
		}
	}
	for i := range spec.NICs {
		spec.NICs[i].Model = vm.ModelVirtio
	}
	change, err := json.Marshal(map[string]any{"disks": append([]vm.Disk{}, spec.Disks...), "nics": append([]vm.NIC{}, spec.NICs...)})
	if err == nil {
		_, err = agent.Act(c.Context, spec.Name, api.Stop, 5*time.Minute)
	}
	if err != nil {
		return err
	}
	_, err = agent.Change(c.Context, spec.Name, change)
	if _, startErr := agent.Act(c.Context, spec.Name, api.Start, 0); err != nil || startErr != nil {
		return cmp.Or(err, startErr)
	}
	fmt.Fprintf(c.App.ErrWriter, "%s boots with virtio disks and cards\n", spec.Name)
	return nil
}
