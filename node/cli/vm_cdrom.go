package cli

import (
	"fmt"
	"text/tabwriter"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"vmctl/node/api"
	"vmctl/vm"
)

func vmCDROMCommand() *cli.Command {
	return &cli.Command{
		Name: "cdrom", Usage: "insert or eject a guest's CD", ArgsUsage: "NAME FILE|eject",
		Description: `The guest can be running. FILE is a path on the guest's host. The guest and its replica each
get a copy of the file.

Examples:
   vmctl vm cdrom web tools.iso
   vmctl vm cdrom web eject`,
		Flags:  []cli.Flag{&cli.IntFlag{Name: "drive", Value: 1, Usage: "`NUMBER` of the drive: 1 or 2"}},
		Action: vmCDROM,
	}
}

func vmCDROM(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "FILE|eject")
	if err != nil {
		return err
	}
	spec, err := fetchSpec(c, args[0])
	if err != nil {
		return err
	}
	drives, n := spec.CDROMs, c.Int("drive")
	if n < 1 || n > len(drives) {
		return api.Errorf(api.Conflict, "%s has no CD drive %d", spec.Name, n).
			WithHint("To add a drive, stop the guest and run `vmctl vm set %s --cdrom FILE`. Give the flag twice for two drives.", spec.Name)
	}
	result := "is empty"
	if drives[n-1] = (vm.Drive{}); args[1] != "eject" {
		drives[n-1].Image, result = absPath(args[1]), "has "+args[1]
	}
	change, err := yaml.Marshal(map[string]any{"cdroms": drives})
	if err != nil {
		return err
	}
	agent := agentClient(c)
	defer agent.Close()
	v, err := agent.Change(c.Context, spec.Name, change)
	if err != nil {
		return err
	}
	return printResult(c, v, func(w *tabwriter.Writer) { fmt.Fprintf(w, "CD drive %d of %s %s\n", n, v.Name, result) })
}
