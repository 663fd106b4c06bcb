package cli

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"vmctl/ha/golden"
)

const referenceHead = `# Command-line reference

<!-- Generated from the command tree. Do not edit; run: go test ./node/cli -run TestReference -update -->

This page lists every command with its flags. Each command prints the same text with ` + "`--help`" + `.
Flags can come before, between or after the arguments. Former names keep working.

`

// TestReference checks that docs/reference/cli.md matches the command tree.
func TestReference(t *testing.T) {
	app := newApp(nil, nil, nil)
	var page strings.Builder
	page.WriteString(referenceHead + app.Description + "\n\n## Global flags\n")
	writeFlagTable(&page, app.VisibleFlags())
	page.WriteString("\n## Commands\n")
	writeCommandTable(&page, "vmctl", app.VisibleCommands())
	for _, command := range app.VisibleCommands() {
		writeCommand(&page, "vmctl", command)
	}
	golden.Compare(t, "../../../docs/reference/cli.md", page.String())
}

// writeCommand writes the sections of a command and its subcommands.
func writeCommand(w io.Writer, parent string, command *cli.Command) {
	name, flags, subcommands := parent+" "+command.Name, command.VisibleFlags(), command.VisibleCommands()
	fmt.Fprintf(w, "\n%s %s\n\n%s.\n", ifElse(parent == "vmctl", "##", "###"), name, strings.ToUpper(command.Usage[:1])+command.Usage[1:])
	for _, alias := range command.Aliases {
		fmt.Fprintf(w, "Former name: `%s %s`.\n", parent, alias)
	}
	if len(subcommands) == 0 || len(flags) > 0 {
		synopsis := strings.TrimSpace(name + ifElse(len(flags) > 0, " [FLAGS] ", " ") + command.ArgsUsage)
		fmt.Fprintf(w, "\n```text\n%s\n```\n", strings.TrimSpace(synopsis+"\n\n"+command.Description))
	}
	if len(flags) > 0 {
		writeFlagTable(w, flags)
	}
	if len(subcommands) > 0 {
		writeCommandTable(w, name, subcommands)
	}
	for _, subcommand := range subcommands {
		writeCommand(w, name, subcommand)
	}
}

func writeCommandTable(w io.Writer, parent string, commands []*cli.Command) {
	fmt.Fprint(w, "\n| Command | Description |\n|---|---|\n")
	for _, command := range commands {
		anchor := strings.ReplaceAll(parent+" "+command.Name, " ", "-")
		fmt.Fprintf(w, "| [`%s`](#%s) | %s |\n", command.Name, anchor, command.Usage)
	}
}

func writeFlagTable(w io.Writer, flags []cli.Flag) {
	fmt.Fprint(w, "\n| Flag | Description |\n|---|---|\n")
	for _, flag := range flags {
		// The help shows a flag as its names, a tab and its description. A repeatable flag has its
		// names twice: "--to X [ --to X ]".
		names, description, _ := strings.Cut(strings.ReplaceAll(flag.String(), "|", `\|`), "\t")
		names, _, repeatable := strings.Cut(names, " [ ")
		for former, current := range renamedFlags {
			if current == flag.Names()[0] {
				description += "; former name: `--" + former + "`"
			}
		}
		fmt.Fprintf(w, "| `%s`%s | %s |\n", names, ifElse(repeatable, " ...", ""), strings.ReplaceAll(description, "$", `\$`))
	}
}
