package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/apply"
)

// dumpSite writes the site into a directory, or else to standard output.
func dumpSite(c *cli.Context) error {
	for _, flag := range []string{"file", "dry-run", "restart", "pending", "force"} {
		if c.IsSet(flag) {
			return usageErrorf(c, "--dump changes nothing, and takes no --%s", flag)
		}
	}
	if c.NArg() > 1 {
		return usageErrorf(c, "--dump takes at most one directory")
	}

	dump, err := apply.NewDump(c.Context, agentClient(c))
	if err != nil {
		return err
	}
	directory := c.Args().First()
	isPrinted := directory == "" || directory == "-"
	if !isPrinted {
		err := writeDump(directory, dump.Files)
		if err != nil {
			return fmt.Errorf("write the site to %s: %w", directory, err)
		}
	}

	printWarnings(c, dump.Warnings...)
	if isJSONOutput(c) {
		return printResult(c, dump, nil)
	}
	printDumpNotes(c, dump)
	if !isPrinted {
		_, err := fmt.Fprintf(sanitizeOutput(c.App.Writer), "%s written to %s\n", pluralize(len(dump.Files), "file"), directory)
		return err
	}
	for _, file := range dump.Files {
		_, err := fmt.Fprintf(c.App.Writer, "--- # %s\n%s", file.Name, file.Text) // YAML has escaped the control characters
		if err != nil {
			return err
		}
	}
	return nil
}

func printDumpNotes(c *cli.Context, dump *apply.Dump) {
	w := sanitizeOutput(c.App.ErrWriter)
	if len(dump.Secrets) > 0 {
		fmt.Fprintln(w, "These secrets are left out, and a new site needs them:")
	}
	for _, secrets := range dump.Secrets {
		fmt.Fprintf(w, "  %s: %s\n", secrets.File, strings.Join(secrets.Keys, ", "))
	}
	fmt.Fprintf(w, "The files do not describe:\n  %s\n", strings.Join(dump.NotCovered, "\n  "))
}

// writeDump needs a directory without other files. It would overwrite the user's, and an earlier dump's would bring removed guests back.
func writeDump(directory string, files []apply.DumpFile) error {
	err := os.MkdirAll(directory, 0o700)
	if err != nil {
		return err
	}
	entries, err := os.ReadDir(directory)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name(), ".") { // apply does not read those, such as .git
			return fmt.Errorf("it already contains %s; name a new or empty directory", entry.Name())
		}
	}

	for i, file := range files {
		err := writeNewFile(filepath.Join(directory, file.Name), file.Text)
		if err != nil {
			for _, written := range files[:i] { // a part of a dump must not pass for the whole
				_ = os.Remove(filepath.Join(directory, written.Name))
			}
			return err
		}
	}
	return nil
}
