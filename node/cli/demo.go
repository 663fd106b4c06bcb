package cli

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/node/demo"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// demoLogin is the default user name and password in an image. No port leads to that guest.
const demoLogin = "demo"

func demoCommand() *cli.Command {
	return &cli.Command{
		Name:  "demo",
		Usage: "watch a guest survive a power cut, in a temporary cluster on this machine",
		Description: `The demo needs only QEMU: no root, KVM, download or configuration. It starts two nodes and a
witness on 127.0.0.1 with a guest that counts, cuts the power of that guest's node, and checks
that the count continues on the other.

On a terminal it then stays up, prints login links to the web console, and takes keys to cut and
restore each host. Otherwise, and with --once or --output json, it exits after the check.
It removes all that it has created, and does not touch an installed agent.`,
		Flags: append([]cli.Flag{
			&cli.BoolFlag{Name: "once", Usage: "exit after one failover", DisableDefaultText: true},
			&cli.StringFlag{Name: "image", Usage: "boot a copy of the image `FILE` or https URL instead of the guest that counts"},
		}, demoImageFlags()...),
		Action: demoAction,
	}
}

// demoImageFlags are flags of `vm create`, with other defaults.
func demoImageFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "memory", Usage: "with --image: memory `SIZE`", DefaultText: "1G"},
		&cli.IntFlag{Name: "cpus", Usage: "with --image: `NUMBER` of virtual CPUs", DefaultText: "1"},
		&cli.StringFlag{Name: "firmware", Usage: "with --image: firmware `KIND`: bios or uefi", DefaultText: "bios"},
		&cli.StringFlag{Name: "user", Usage: "with --image: create the user `NAME` with cloud-init", DefaultText: demoLogin},
		&cli.StringFlag{Name: "password", Usage: "with --image: `PASSWORD` of that user; use - to be prompted", DefaultText: demoLogin},
		&cli.StringFlag{Name: "cloud-init", Usage: "with --image: read custom cloud-init user data from `FILE`"},
		checksumFlag("a downloaded image"),
	}
}

// demoHelperCommand returns the hidden command that cleans up after the demo. Only the demo starts it.
func demoHelperCommand() *cli.Command {
	return &cli.Command{
		Name:   demo.HelperCommand,
		Hidden: true,
		Action: func(c *cli.Context) error { return demo.RunHelper(c.Args().Slice()) },
	}
}

func demoAction(c *cli.Context) error {
	_, err := exactArgs(c)
	if err != nil {
		return err
	}
	guest, err := demoGuest(c)
	if err != nil {
		return err
	}

	if os.Getenv("PATH") == "" { // as after `env -i`; QEMU would be reported as not installed
		_ = os.Setenv("PATH", "/usr/local/bin:/usr/bin:/bin")
	}

	// SIGPIPE is left alone, because a write to a host that is off raises it too. The helpers clean up after a closed pipe.
	signals := []os.Signal{syscall.SIGINT, syscall.SIGQUIT}
	if !signal.Ignored(syscall.SIGHUP) { // nohup ignores it
		signals = append(signals, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(c.Context, signals...)
	defer stop()
	c.Context = ctx

	display := newDemoDisplay(c)
	cluster, err := demo.Start(ctx, guest, display)
	if err != nil {
		return cmp.Or(ctx.Err(), err)
	}

	err = runDemo(c, cluster, guest, display)
	if err != nil {
		err = cmp.Or(ctx.Err(), err)
	}
	display.line.Clear()

	closeErr := cluster.Close()
	if closeErr != nil {
		return errors.Join(err, closeErr)
	}
	display.Step("The demo's processes and files are removed.")
	return err
}

func demoGuest(c *cli.Context) (specs.Spec, error) {
	if !c.IsSet("image") {
		for _, flag := range demoImageFlags() {
			name := flag.Names()[0]
			if c.IsSet(name) {
				return specs.Spec{}, usageErrorf(c, "--%s applies only with --image", name)
			}
		}
		return demo.CounterSpec(), nil
	}

	fields, err := specFields(c)
	if err != nil {
		return specs.Spec{}, err
	}
	text, err := yaml.Marshal(fields)
	if err != nil {
		return specs.Spec{}, err
	}
	spec, err := specs.ParseSpec(text)
	if err != nil {
		return specs.Spec{}, err
	}

	if spec.Disks[0].Path != "" {
		return specs.Spec{}, usageErrorf(c, "--image: leave out path=, because the demo works only on a copy")
	}
	if c.IsSet("checksum") && !isHTTPURL(spec.Disks[0].Image) {
		return specs.Spec{}, usageErrorf(c, "--checksum applies only to an image that is downloaded")
	}

	spec.CloudInit = cmp.Or(spec.CloudInit, &cloudinit.CloudInit{})
	spec.CloudInit.User = cmp.Or(spec.CloudInit.User, demoLogin)
	spec.CloudInit.Password = cmp.Or(spec.CloudInit.Password, demoLogin)
	return demo.ImageSpec(spec), nil
}

func runDemo(c *cli.Context, cluster *demo.Cluster, guest specs.Spec, display *demoDisplay) error {
	if len(guest.Disks) > 0 && isHTTPURL(guest.Disks[0].Image) {
		display.Step("Downloading the image.")
		c.App.Metadata[clientKey] = cluster.A.Agent
		path, err := downloadImage(c, api.ImageOptions{URL: guest.Disks[0].Image, Checksum: c.String("checksum")})
		if err != nil {
			return err
		}
		guest.Disks[0].Image = path
	}

	err := cluster.StartGuest(c.Context, guest)
	if err != nil {
		return err
	}
	result, err := cluster.FailOver(c.Context)
	if err != nil {
		return err
	}

	display.print("")
	err = printResult(c, result, func(w *tabwriter.Writer) { fmt.Fprintln(w, demoResultText(result)) })
	if err != nil {
		return err
	}
	display.print("")

	keyboard := terminalFile(c.App.Reader)
	isWatched := display.line != nil && isTerminal(c.App.Writer) && keyboard != nil && isInForeground(keyboard)
	if c.Bool("once") || !isWatched {
		return nil
	}
	panel := &demoPanel{cluster: cluster, display: display, guest: guest, needsLink: map[*demo.Host]bool{}}
	return panel.run(c.Context, keyboard)
}

func demoResultText(r demo.Result) string {
	text := fmt.Sprintf("PASSED: the guest resumed on %s, %s after %s lost power.\n", r.To, formatSeconds(r.DowntimeSeconds), r.From)
	switch r.Checked {
	case demo.CheckedCount:
		return text + fmt.Sprintf("It had counted to %d, and continued with %d from its last checkpoint: no reboot.", r.CountBefore, r.CountAfter)
	case demo.CheckedPrompt:
		return text + "QEMU runs from the last checkpoint, and the guest's login prompt answers.\nNothing else inside the guest was checked."
	}
	return text + "QEMU runs from the last checkpoint. Nothing inside the guest was checked,\nnot even that it has booted: it showed no login prompt."
}
